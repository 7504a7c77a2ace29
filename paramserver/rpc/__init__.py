"""The transport layer, which carries requests and replies between processes.

It does not know what the messages mean. Each service defines its own in a module named ``messages``,
and the callers decide what to retry. Start reading at `network`, and then read `requests`.

    network          the interfaces `Network`, `Channel` and `Listener`
    requests         requests and responses as handlers see them
    pool             a process's outgoing connections
    incoming         passes a connection's incoming requests to the handler
    inprocess        the channel from a peer to itself
    receive_budget   bounds the memory of incoming request bodies
    dial_monitor     tracks the addresses that cannot be reached
    transfer_times   measures how long transfers to each host take
    wire/            the format of frames and messages, and the handshake, without I/O
    tcp/             the implementation over TCP and Unix sockets, with TLS and shared memory
"""

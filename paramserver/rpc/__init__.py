"""The transport layer: requests and replies between processes.

network           the interfaces: `Network`, `Channel`, `Listener`
requests          requests and responses as handlers see them
pool              a process's outgoing connections
inprocess         the loopback channel from a peer to itself
incoming          dispatches a connection's incoming requests to the handler
receive_budget    bounded memory for incoming request bodies
tcp               the implementation over TCP and Unix sockets
"""

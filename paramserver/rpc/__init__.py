"""The transport layer, which carries requests and replies between processes.

It does not know what the messages mean. Each service defines its own in a module named ``messages``,
and the callers decide what to retry. Start reading at `network`, and then read `requests`.

    network          the interfaces `Network`, `Channel` and `Listener`
    requests         requests and responses as handlers see them
    pool             a process's outgoing connections
    incoming         passes a connection's incoming requests to the handler
    long_poll        holds an incoming request until a condition is met
    pending          a connection's outgoing requests: their numbers, replies and timeouts
    inprocess        the channel from a peer to itself
    receive_budget   bounds the memory of incoming request bodies
    send_budget      bounds the memory of the replies that clients have not read
    dial_monitor     tracks the addresses that cannot be reached
    wire/            the format of frames and messages, and the handshake, without I/O
    tcp/             the implementation over TCP and Unix sockets, with TLS and shared memory
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.rpc.dial_monitor import DialMonitor
    from paramserver.rpc.inprocess import LoopbackChannel
    from paramserver.rpc.long_poll import DeferredResponse, LongPoll
    from paramserver.rpc.network import Channel, Dialer, Listener, Network, Traffic
    from paramserver.rpc.pool import ConnectionPool
    from paramserver.rpc.receive_budget import ReceiveBudget, size_class
    from paramserver.rpc.requests import (
        Buffer,
        Handler,
        HandlerResult,
        Request,
        Requester,
        Response,
        await_response,
        byte_view,
        collect_handlers,
        handles,
    )
    from paramserver.rpc.tcp.arena import ARENA
    from paramserver.rpc.tcp.dial import connect
    from paramserver.rpc.tcp.gateway import GATEWAY_KIND, Gateway, Routes, relay_connections
    from paramserver.rpc.tcp.liveness import idle_timeout_for
    from paramserver.rpc.tcp.network import CredentialNetwork, TcpNetwork
    from paramserver.rpc.tcp.server import Server
    from paramserver.rpc.tcp.shared_memory import is_referenced
    from paramserver.rpc.tcp.sockets import is_local
    from paramserver.rpc.tcp.tls.certificates import issue_credential
    from paramserver.rpc.wire.codec import pack, unpack
    from paramserver.rpc.wire.frames import PROTOCOL, Limits
    from paramserver.rpc.wire.handshake import MAX_NAME, Identity
    from paramserver.rpc.wire.messages import Done, Fingerprints
    from paramserver.rpc.wire.registry import (
        Count,
        RequestMessage,
        Seconds,
        decode,
        encode,
        message,
    )
else:
    __getattr__ = lazy_exports(__name__)

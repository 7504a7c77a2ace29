"""Transport-level messages: handshake, acknowledgments, errors, liveness and shared memory."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.config import MAX_SECRETS, Grant
from paramserver.rpc.wire.registry import FAILURE, PROGRESS, message

Fingerprints = Annotated[
    list[Annotated[str, Field(pattern="^[0-9a-f]{8}$")]],
    Field(min_length=1, max_length=MAX_SECRETS),
]
"""The fingerprints of the secrets that a process accepts, that of its primary secret first."""


@message(1)
class Hello:
    """The client's first message: its identity, its nonce, and the grant of its credential, if any."""

    cluster: str
    name: str
    incarnation: int
    kind: str
    nonce: bytes
    grant: Grant | None = None


@message(2)
class Challenge:
    """The server's reply to `Hello`: its identity, its nonce, and its proof of the secret."""

    cluster: str
    name: str
    incarnation: int
    kind: str
    nonce: bytes
    proof: bytes


@message(3)
class Proof:
    """The client's reply to `Challenge`: its proof of the secret, and its proposed idle timeout."""

    proof: bytes
    idle_timeout: float


@message(4)
class Welcome:
    """The server's reply to `Proof`, which completes the handshake.

    The server closes the connection if it expects data and receives none for ``idle_timeout``
    seconds.
    """

    idle_timeout: float


@message(11)
class Reauthenticate:
    """Tells the remote end of an open connection which secrets the sender holds now.

    ``proof`` is what the sender would have sent in the handshake with its new primary secret.
    ``fingerprints`` are only shown to operators, and prove nothing.
    """

    proof: bytes
    fingerprints: Fingerprints


@message(12)
class Forward:
    """Sent in place of `Hello`: asks a gateway to forward this connection to the peer at ``address``.

    ``proof`` is an HMAC of the address under the cluster secret.
    """

    address: str
    proof: bytes


@message(FAILURE)
class Failure:
    """An error reply to a request or to a handshake message.

    If it answers no request, it explains why the sender is closing the connection. ``code`` is the
    name of the error's class.
    """

    code: str
    text: str
    detail: dict[str, object]


@message(13)
class Done:
    """The reply to a request that has succeeded, and has no result other than a body, if any."""


@message(6)
class Ping:
    """A liveness check of the connection."""


@message(7)
class Pong:
    """Reply to `Ping`; also sent unsolicited by an end that currently cannot read pings."""


@message(8)
class OfferMemory:
    """Invites a process on the same machine to read large bodies from the sender's shared memory.

    ``descriptor`` is the memory's file descriptor in the sender. The memory is normally the segment
    into which the sender copies bodies. If ``arena`` is True, it holds arrays that are read without a
    copy instead; see `paramserver.rpc.tcp.arena`.
    """

    descriptor: int
    arena: bool = False


@message(9)
class MemoryOpened:
    """Acknowledges `OfferMemory`: the segment is mapped and may carry bodies from now on."""

    arena: bool = False


@message(PROGRESS)
class Progress:
    """An interim reply, which says that ``size`` more bytes were transferred for the request.

    The requester then keeps waiting. If ``upload`` is True, the bytes belong to the request's own
    body, and later requests on the connection are queued behind them. Otherwise they belong to a
    transfer that the handler is waiting for, such as replication.
    """

    size: Annotated[int, Field(ge=0)]
    upload: bool = False

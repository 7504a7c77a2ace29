"""Messages of the transport itself: handshake, failures, signs of life, memory. Kinds 1 to 15."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.wire.registry import FAILURE, PROGRESS, message


@message(1)
class Hello:
    """The client's first message: its identity and its nonce."""

    cluster: str
    name: str
    incarnation: int
    role: str
    nonce: bytes


@message(2)
class Challenge:
    """The server's answer to `Hello`: its identity, its nonce, and its proof."""

    cluster: str
    name: str
    incarnation: int
    role: str
    nonce: bytes
    proof: bytes


@message(3)
class Proof:
    """The client's answer to `Challenge`; ``idle_timeout`` is as in `Welcome`."""

    proof: bytes
    idle_timeout: float


@message(4)
class Welcome:
    """The server's answer to `Proof`: the handshake is done.

    If this side hears nothing for ``idle_timeout`` seconds though an answer is due, it ends the connection.
    """

    idle_timeout: float


@message(FAILURE)
class Failure:
    """Answer to a request, or to a step of the handshake: an error; see `paramserver.errors`.

    Outside of a request it says why the sender ends the connection.
    """

    code: str
    text: str
    detail: dict[str, object]


@message(6)
class Ping:
    """Ask for a sign of life."""


@message(7)
class Pong:
    """A sign of life: the answer to `Ping`, or unasked from a side that cannot read pings now."""


@message(8)
class OfferMemory:
    """Offer memory from which the other side may read large bodies: a descriptor of this process."""

    descriptor: int


@message(9)
class MemoryOpened:
    """The other side's memory is open here: bodies may lie there from now on."""


@message(PROGRESS)
class Progress:
    """Interim reply to any request: ``size`` more bytes were transferred, so keep waiting.

    If ``upload`` is True they belong to the request's own body, and later requests on the
    connection queue behind them. Otherwise the handler waits for them, as in replication.
    """

    size: Annotated[int, Field(ge=0)]
    upload: bool = False

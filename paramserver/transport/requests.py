"""What the users of a connection hold: incoming requests, responses, replies; errors as messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

from paramserver.base.arrays import Floats
from paramserver.errors import NotReady, ParamserverError, ProtocolError, Unreachable, from_wire
from paramserver.transport.receive_budget import ArrivedBody
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.handshake import Failure
from paramserver.wire.receiver import BodySink, Discard

Buffer = bytes | bytearray | memoryview
M = TypeVar("M")
M_co = TypeVar("M_co", covariant=True)
S = TypeVar("S")
R = TypeVar("R", bound="Response | Awaitable[Response]")

MAX_TEXT = 16 * 1024
MAX_WORD = 1024
NOTHING = memoryview(b"")


class Requester(Protocol):
    """The side that made a request, as its handler sees it."""

    @property
    def remote(self) -> Identity:
        """Who asks."""

    def send_interim(self, message: object, number: int) -> None:
        """Send an answer before the answer to request ``number``; it has no body."""

    def add_close_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the way to it closes; at once if it has closed already."""


@dataclass(slots=True)
class Response:
    """An answer; ``on_sent`` is called once the body's memory is no longer needed."""

    message: object
    body: Sequence[Buffer] = ()
    on_sent: Callable[[], None] | None = None


class Request(Generic[M_co]):
    """An incoming request. Its body's memory is released with the answer, unless kept."""

    __slots__ = ("_kept", "_sink", "attempt", "body", "connection", "message", "number")

    def __init__(
        self,
        connection: Requester,
        message: M_co,
        sink: BodySink | None,
        number: int,
        attempt: int,
    ) -> None:
        self.connection = connection
        self.message = message
        self.attempt = attempt
        self.body = sink.view if isinstance(sink, ArrivedBody) else NOTHING
        self._sink = sink
        self.number = number
        self._kept = False

    def __repr__(self) -> str:
        name = type(self.message).__name__
        return f"<Request {name} + {len(self.body)} bytes from {self.connection.remote.name}>"

    def interim(self, message: object) -> None:
        """Send an interim answer; the answer itself follows."""
        self.connection.send_interim(message, self.number)

    def keep(self) -> BodySink:
        """Keep the body beyond the answer; release the sink that this returns.

        A response whose own body is part of the request's must keep it, and release it in
        ``on_sent``.
        """
        self._kept = True
        return self._sink if self._sink is not None else Discard(0)

    def retain_floats(self) -> Floats | None:
        """Return the body as numbers that may be kept, None if it must be copied for that."""
        if not isinstance(self._sink, ArrivedBody):
            return None
        numbers = self._sink.retain_floats()
        self._kept = self._kept or numbers is not None
        return numbers

    def finish(self) -> None:
        """Release the body's memory, unless it was kept."""
        if self._sink is not None and not self._kept:
            self._sink.release()


HandlerResult = Response | Awaitable[Response]
"""What a handler returns: a response, or one that is still to come."""
Handler = Callable[[Request[Any]], HandlerResult]


async def await_response(answered: HandlerResult) -> Response:
    """Return a response once it is there."""
    return answered if isinstance(answered, Response) else await answered


def handles(
    message: type[M],
) -> Callable[[Callable[[S, Request[M]], R]], Callable[[S, Request[M]], R]]:
    """Mark the method that answers a message; see `collect_handlers`."""

    def mark(method: Callable[[S, Request[M]], R]) -> Callable[[S, Request[M]], R]:
        method.__dict__[_HANDLES] = message
        return method

    return mark


_HANDLES = "handles"


def collect_handlers(service: object) -> dict[type, Handler]:
    """Return a service's methods that `handles` marked, by the message that each answers."""
    return {
        method.__dict__[_HANDLES]: getattr(service, name)
        for name, method in vars(type(service)).items()
        if _HANDLES in getattr(method, "__dict__", ())
    }


def to_failure(error: ParamserverError) -> Failure:
    """Return an error as a message, with the values of its detail that are plain and short."""
    detail = {key: value for key, value in error.detail.items() if _plain(value)}
    text = str(error)[:MAX_TEXT].encode(errors="backslashreplace").decode()
    return Failure(code=type(error).__name__, text=text, detail=detail)


def from_failure(failure: Failure) -> ParamserverError:
    """Return the error that a message holds."""
    detail = {key: value for key, value in failure.detail.items() if key not in ("self", "text")}
    return from_wire(failure.code, failure.text, detail)


def handshake_error(failure: Failure) -> ParamserverError:
    """Return the error with which the other side ended the handshake; a stranger may send no other.

    Its text is made one line of printable characters: it goes into this peer's log.
    """
    text = "".join(one if one.isprintable() else " " for one in failure.text)
    error = from_failure(Failure(failure.code, text, failure.detail))
    if isinstance(error, NotReady | ProtocolError | Unreachable):
        return error
    return Unreachable(f"refused: {error}")


def flat(piece: Buffer) -> memoryview:
    """Return a view of bytes of any contiguous buffer."""
    view = memoryview(piece)
    return view if view.format == "B" and view.ndim == 1 else view.cast("B")


def _plain(value: object) -> bool:
    if isinstance(value, int):
        return -(1 << 63) <= value < 1 << 64
    if isinstance(value, str):
        return len(value) <= MAX_WORD
    return isinstance(value, float) or value is None

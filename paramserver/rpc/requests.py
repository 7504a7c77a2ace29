"""Requests and responses as handlers see them, and conversion between errors and messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np

from paramserver.base import Floats
from paramserver.errors import (
    NotReady,
    ParamserverError,
    ProtocolError,
    Unreachable,
    WrongAttempt,
    from_wire,
)
from paramserver.rpc.receive_budget import RequestBody
from paramserver.rpc.send_budget import SendQuota
from paramserver.rpc.wire.handshake import Identity
from paramserver.rpc.wire.messages import Failure, Progress
from paramserver.rpc.wire.receiver import BodySink, Discard

MIN_UNLOCKED_COPY = 256 << 10
"""The bytes from which a copy releases the GIL. A smaller copy takes only microseconds."""

Buffer = bytes | bytearray | memoryview

MAX_ERROR_TEXT_LENGTH = 16 * 1024
MAX_DETAIL_LENGTH = 1024
EMPTY_BODY = memoryview(b"")


class Requester(Protocol):
    """The connection on which a request arrived, as seen by its handler."""

    @property
    def remote(self) -> Identity:
        """The identity of the process that sent the request."""

    @property
    def address(self) -> str:
        """The remote address as ``ip:port`` or ``unix:…``, or an empty string if there is no socket."""

    def send_progress(self, progress: Progress, number: int) -> None:
        """Tell the sender of request ``number`` about progress, which extends its timeout."""

    def add_close_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` when the connection closes; at once if it has closed already.

        Returns:
            A function that removes the callback.
        """


@dataclass(slots=True)
class Response:
    """A handler's response.

    The body is sent without a copy, possibly long after the handler has returned. Its buffers must
    stay unchanged until ``on_sent`` is called; see `paramserver.rpc.tcp.sender`.

    Attributes:
        message: The reply message.
        body: Buffers to send after the message, without copying.
        on_sent: Called once the transport no longer needs ``body``.
    """

    message: object
    body: Sequence[Buffer] = ()
    on_sent: Callable[[], None] | None = None


class Request[M]:
    """An incoming request.

    Attributes:
        connection: The connection on which it arrived.
        message: The decoded request message.
        body: The request's body; valid until the response is sent, unless `keep` is called.
        attempt: The attempt of the run or table that the request belongs to.
        number: The request's ID on its connection.
        on_finish: If set, it is called when the request has been answered or canceled.
        started: When its handler was called, for ``on_finish``.
    """

    __slots__ = (
        "_kept",
        "_send_quota",
        "_sink",
        "attempt",
        "body",
        "connection",
        "message",
        "number",
        "on_finish",
        "started",
    )

    def __init__(
        self,
        connection: Requester,
        message: M,
        sink: BodySink | None,
        number: int,
        attempt: int,
        send_quota: SendQuota | None = None,
    ) -> None:
        self.connection = connection
        self.message: Final = message  # which makes the class covariant
        self.attempt = attempt
        self.body = sink.view if isinstance(sink, RequestBody) else EMPTY_BODY
        self._sink = sink
        self._send_quota = send_quota
        self.number = number
        self._kept = False
        self.on_finish: Callable[[Request[Any]], None] | None = None
        self.started = 0.0

    def __repr__(self) -> str:
        name = type(self.message).__name__
        return f"<Request {name} + {len(self.body)} bytes from {self.connection.remote.name}>"

    def require_attempt(self, attempt: int, owner: str) -> None:
        """Raise `WrongAttempt` unless the request is for ``attempt`` of ``owner``, a table or a run."""
        if self.attempt != attempt:
            text = f"{owner} is at attempt {attempt}, not {self.attempt}"
            raise WrongAttempt(text, attempt=attempt)

    def require_room(self, size: int = 0, body: Sequence[Buffer] = ()) -> None:
        """Check that the reply to a read fits in the send budget. Call it just before replying.

        Args:
            size: The bytes that the reply is about to allocate.
            body: The existing buffers that it will keep in memory.

        Raises:
            Overloaded: The client must ask again later. A peer's request is never refused.
        """
        if self._send_quota is not None:
            self._send_quota.require_room(size, body)

    def keep(self) -> BodySink:
        """Keep the request's body in memory after the handler returns, and return its buffer.

        The caller must release that buffer. A handler whose response refers to the request's body must
        call this method, and release the buffer in ``on_sent``.
        """
        self._kept = True
        return self._sink if self._sink is not None else Discard(0)

    @property
    def by_reference(self) -> bool:
        """True if the body is read in place from the sender's array, not from a transport buffer.

        Keeping such a body does not take memory from other requests.
        """
        return isinstance(self._sink, RequestBody) and self._sink.by_reference

    def floats(self) -> list[Floats]:
        """Return the one or more pieces of the body as float32 arrays, without a copy."""
        views = self._sink.views if isinstance(self._sink, RequestBody) else [self.body]
        return [np.frombuffer(view, np.float32) for view in views]

    def retain_floats(self) -> list[Floats] | None:
        """Like `floats`, but the arrays stay valid after the request has ended.

        The result is None if the body's memory cannot be kept. The caller must then copy the body.
        """
        if not isinstance(self._sink, RequestBody):
            return None
        numbers = self._sink.retain_floats()
        self._kept = self._kept or numbers is not None
        return numbers

    def finish(self) -> None:
        """Release the body's buffer, unless the handler took ownership of it."""
        if self.on_finish is not None:
            self.on_finish(self)
        if self._sink is not None and not self._kept:
            self._sink.release()


HandlerResult = Response | Awaitable[Response]
"""What a handler returns: a response, or an awaitable of one."""
Handler = Callable[[Request[Any]], HandlerResult]


async def await_response(result: HandlerResult) -> Response:
    """Return a handler's response, awaiting it if necessary."""
    return result if isinstance(result, Response) else await result


def handles[S, R: Response | Awaitable[Response], M](
    message: type[M],
) -> Callable[[Callable[[S, Request[M]], R]], Callable[[S, Request[M]], R]]:
    """Mark a method as the handler of a message class; see `collect_handlers`."""

    def mark(method: Callable[[S, Request[M]], R]) -> Callable[[S, Request[M]], R]:
        method.__dict__[_HANDLES] = message
        return method

    return mark


_HANDLES = "handles"


def collect_handlers(service: object) -> dict[type, Handler]:
    """Return the methods of ``service`` that are marked with `handles`, by message class."""
    return {
        method.__dict__[_HANDLES]: getattr(service, name)
        for name, method in vars(type(service)).items()
        if _HANDLES in getattr(method, "__dict__", ())
    }


def to_failure(error: ParamserverError) -> Failure:
    """Convert an error to a `Failure` message, keeping only small scalars of its ``detail``."""
    detail = {key: value for key, value in error.detail.items() if _is_small_scalar(value)}
    text = str(error)[:MAX_ERROR_TEXT_LENGTH].encode(errors="backslashreplace").decode()
    return Failure(code=type(error).__name__, text=text, detail=detail)


def from_failure(failure: Failure) -> ParamserverError:
    """Convert a `Failure` message back to an error."""
    detail = {key: value for key, value in failure.detail.items() if key not in ("self", "text")}
    return from_wire(failure.code, failure.text, detail)


def handshake_error(failure: Failure) -> ParamserverError:
    """Convert a `Failure` from an unauthenticated peer to an error that is safe to raise and log.

    Unexpected error classes become `Unreachable`, and the text is reduced to one printable line.
    """
    text = "".join(char if char.isprintable() else " " for char in failure.text)
    error = from_failure(Failure(failure.code, text, failure.detail))
    if isinstance(error, NotReady | ProtocolError | Unreachable):
        return error
    return Unreachable(f"handshake rejected: {error}")


def byte_view(piece: Buffer) -> memoryview:
    """Return a one-dimensional byte view of any contiguous buffer."""
    return memoryview(piece).cast("B")


def copy_bytes(target: memoryview, source: memoryview) -> None:
    """Copy ``source`` into ``target``, a byte view of the same length.

    Assigning to a memoryview holds the GIL, which would stall a worker's thread between two kernels.
    NumPy releases it.
    """
    if len(source) < MIN_UNLOCKED_COPY:
        target[:] = source
    else:
        np.frombuffer(target, np.uint8)[:] = np.frombuffer(source, np.uint8)


def fill(into: Sequence[memoryview], body: Sequence[Buffer]) -> bool:
    """Copy ``body`` into the buffers ``into``; return False if their total lengths differ.

    An empty body leaves the buffers unchanged.
    """
    pieces = [*map(byte_view, body)]
    length = sum(map(len, pieces))
    if length and length != sum(map(len, into)):
        return False
    targets = iter(into)
    target = memoryview(b"")
    for piece in pieces:
        while len(piece):
            while not len(target):
                target = next(targets)
            count = min(len(piece), len(target))
            copy_bytes(target[:count], piece[:count])
            target = target[count:]
            piece = piece[count:]
    return True


def _is_small_scalar(value: object) -> bool:
    if isinstance(value, int):
        return -(1 << 63) <= value < 1 << 64
    if isinstance(value, str):
        return len(value) <= MAX_DETAIL_LENGTH
    return isinstance(value, float) or value is None

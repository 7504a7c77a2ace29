"""The outgoing requests of one connection: their numbers, replies and timeouts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base import MIN_TRANSFER_RATE
from paramserver.errors import BadMessage, ParamserverError
from paramserver.rpc.wire.frames import Flags, Header
from paramserver.rpc.wire.messages import Progress
from paramserver.rpc.wire.receiver import BodySink, Discard, Frame
from paramserver.rpc.wire.registry import PROGRESS, RequestMessage, decode, reply_kinds

MAX_REQUEST_ID = 0xFFFFFFFF

_INTERIM = int(Flags.INTERIM)


class RequesterMemory:
    """Receives a reply's body directly into the buffers that the requester has provided."""

    __slots__ = ("views",)

    def __init__(self, views: Sequence[memoryview]) -> None:
        self.views = views

    def release(self) -> None:
        """Do nothing: the requester owns the buffers."""


@dataclass(slots=True)
class PendingRequest:
    """A request that is waiting for its reply. Times are those of the event loop.

    Attributes:
        deadline: When the request fails unless it makes progress.
        reply_by: When the server should have queued the reply. This is ``deadline`` without the time
            that was added while replies were being downloaded.
    """

    future: asyncio.Future[Any]
    into: Sequence[memoryview] | None
    on_progress: Callable[[int], None] | None
    message: type[RequestMessage[Any]]
    reply_kinds: tuple[int, ...]
    timeout: float
    started: float
    deadline: float
    reply_by: float

    @property
    def name(self) -> str:
        """The name of the request's class."""
        return self.message.__name__

    def buffers_for(self, size: int) -> Sequence[memoryview]:
        """Return the buffers for a reply's body of ``size`` bytes. The caller checks their length."""
        if self.into and self.message.accepts_shorter_reply:
            return [self.into[0][:size]]
        return self.into or ()

    def extend(self, size: int, now: float) -> None:
        """Postpone the deadline by the time that ``size`` bytes take at `MIN_TRANSFER_RATE`.

        The deadline never moves beyond ``now + timeout``. Apache's mod_reqtimeout does the same with
        ``MinRate``.
        """
        self.deadline = min(self.deadline + size / MIN_TRANSFER_RATE, now + self.timeout)
        if self.on_progress is not None:
            self.on_progress(size)

    def fail(self, error: ParamserverError) -> None:
        """Fail the request with ``error``, unless it has already finished."""
        if not self.future.done():
            self.future.set_exception(error)


class PendingRequests:
    """The requests of one connection that are waiting for their replies, by request number.

    One timer, set to the earliest deadline, serves all requests. That is cheaper than a timer for
    each, because most requests finish long before their deadline. ``timeout_error`` builds the error
    for a request that has timed out.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        timeout_error: Callable[[PendingRequest], ParamserverError],
    ) -> None:
        self._loop = loop
        self._timeout_error = timeout_error
        self._number = 0
        self._pending: dict[int, PendingRequest] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def __len__(self) -> int:
        return len(self._pending)

    def add(
        self,
        message: type[RequestMessage[Any]],
        timeout: float,
        into: Sequence[memoryview] | None,
        on_progress: Callable[[int], None] | None,
    ) -> tuple[int, asyncio.Future[Any]]:
        """Register a request of class ``message``; return its unique nonzero number and its future.

        Raises:
            KeyError: ``message`` is not a registered message class.
        """
        kinds = reply_kinds(message)
        number = self._number % MAX_REQUEST_ID + 1
        while number in self._pending:
            number = number % MAX_REQUEST_ID + 1
        self._number = number
        future: asyncio.Future[Any] = self._loop.create_future()
        now = self._loop.time()
        deadline = now + timeout
        self._pending[number] = PendingRequest(
            future, into, on_progress, message, kinds, timeout, now, deadline, deadline
        )
        if deadline < self._timer_at:
            self._set_timer(deadline)
        return number, future

    def remove(self, number: int) -> None:
        """Remove a request that has finished or was canceled."""
        self._pending.pop(number, None)

    def get(self, number: int) -> PendingRequest | None:
        """Return request ``number``, or None unless it is still waiting for its reply."""
        pending = self._pending.get(number)
        return None if pending is None or pending.future.done() else pending

    def choose_sink(self, header: Header, size: int, remote: str) -> BodySink:
        """Return the buffers for a reply's body of ``size`` bytes; ``remote`` names the peer in errors.

        Raises:
            BadMessage: The body's length differs from that of the requester's buffers.
        """
        pending = self._pending.get(header.request)
        if pending is None or pending.future.done():
            return Discard(size)
        views = () if header.flags & _INTERIM else pending.buffers_for(size)
        expected = sum(map(len, views))
        if expected != size:
            raise BadMessage(
                f"the reply of {remote} to {pending.name} has {size} bytes, not {expected}"
            )
        return RequesterMemory(views)

    def receive(self, frame: Frame, remote: str) -> None:
        """Deliver a reply to its request; ``remote`` names the peer in errors.

        Raises:
            BadMessage: The reply is malformed, or of the wrong kind for the request.
        """
        header = frame.header
        if header.kind == PROGRESS and header.flags & _INTERIM:
            self._extend(header.request, decode(PROGRESS, frame.meta))
            return
        pending = self._pending.get(header.request)
        if pending is None or pending.future.done():
            return
        if isinstance(frame.sink, Discard):
            return  # it started arriving before the request, so its checksum was not verified
        if header.flags & _INTERIM or header.kind not in pending.reply_kinds:
            raise BadMessage(
                f"{remote} replied to {pending.name} with unexpected kind {header.kind}"
            )
        pending.future.set_result(decode(header.kind, frame.meta))

    def _extend(self, number: int, progress: Progress) -> None:
        """Postpone the deadline of request ``number``, for which the remote end reported progress.

        If its body is still being uploaded, the requests that are queued behind it are extended too.
        """
        for other, pending in self._pending.items():
            behind = (other - number) % MAX_REQUEST_ID < MAX_REQUEST_ID // 2  # numbers wrap around
            if other == number or (progress.upload and behind):
                pending.extend(progress.size, self._loop.time())
                pending.reply_by = pending.deadline

    def extend_for_download(self, number: int, size: int) -> None:
        """Postpone deadlines because ``size`` bytes of the reply to request ``number`` have arrived.

        Replies come in any order, so any other request's reply may be queued behind this reply, and
        is given more time too. The exception is a request whose reply was already overdue when
        request ``number`` started. Otherwise a stream of downloads could keep a stuck request alive
        forever.
        """
        started = self._pending[number].started if number in self._pending else -math.inf
        for pending in self._pending.values():
            if started <= pending.reply_by:
                pending.extend(size, self._loop.time())

    def fail(self, error: Callable[[], ParamserverError]) -> None:
        """Fail all requests, each with a new ``error()``, and stop the timer."""
        self._set_timer(math.inf)
        for pending in self._pending.values():
            pending.fail(error())

    def _set_timer(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._expire) if deadline < math.inf else None

    def _expire(self) -> None:
        """Fail the requests whose deadline has passed, and set the timer to the next deadline."""
        # A timer may fire early by the clock's resolution.
        due = max(self._loop.time(), self._timer_at)
        soonest = math.inf
        for pending in self._pending.values():
            if pending.deadline <= due:
                pending.fail(self._timeout_error(pending))
            else:
                soonest = min(soonest, pending.deadline)
        self._timer = None
        self._set_timer(soonest)

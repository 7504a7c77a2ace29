"""The requests that one side of a connection made: their numbers, replies and timeouts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base.timing import MIN_TRANSFER_RATE
from paramserver.errors import BadMessage, ParamserverError
from paramserver.wire.frames import Flags, Header
from paramserver.wire.messages.handshake import Progress
from paramserver.wire.receiver import BodySink, Discard, Frame
from paramserver.wire.registry import PROGRESS, ReplyKinds, decode, reply_kinds

HIGHEST_NUMBER = 0xFFFFFFFF

_INTERIM = int(Flags.INTERIM)


class RequesterMemory:
    """The requester's own memory as the sink of a reply's body."""

    __slots__ = ("views",)

    def __init__(self, views: Sequence[memoryview]) -> None:
        self.views = views

    def release(self) -> None:
        """Do nothing: the memory is the requester's."""


@dataclass(slots=True)
class PendingRequest:
    """A request that waits for its answer until ``until`` by the event loop's clock."""

    future: asyncio.Future[Any]
    into: Sequence[memoryview] | None
    on_interim: Callable[[object], None] | None
    on_progress: Callable[[int], None] | None
    name: str
    answers: ReplyKinds
    timeout: float
    started: float
    until: float
    reply_by: float

    def extend(self, size: int, now: float) -> None:
        """Postpone the deadline by what ``size`` bytes take at `MIN_TRANSFER_RATE`.

        The deadline never moves beyond ``now + timeout`` (like ``MinRate`` in Apache's mod_reqtimeout).
        """
        self.until = min(self.until + size / MIN_TRANSFER_RATE, now + self.timeout)
        if self.on_progress is not None:
            self.on_progress(size)

    def fail(self, error: ParamserverError) -> None:
        """End the wait with an error, unless it is over."""
        if not self.future.done():
            self.future.set_exception(error)


class PendingRequests:
    """Requests by number. ``late`` makes the error of a request whose timeout has passed.

    One timer, set to the soonest timeout, serves them all: most are answered long before.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, late: Callable[[PendingRequest], ParamserverError]
    ) -> None:
        self._loop = loop
        self._late = late
        self._number = 0
        self._pending: dict[int, PendingRequest] = {}
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_at = math.inf

    def __repr__(self) -> str:
        return f"<PendingRequests {len(self._pending)}>"

    def __len__(self) -> int:
        return len(self._pending)

    def add(
        self,
        message: type,
        timeout: float,
        into: Sequence[memoryview] | None,
        on_interim: Callable[[object], None] | None,
        on_progress: Callable[[int], None] | None,
    ) -> tuple[int, asyncio.Future[Any]]:
        """Add a request of a class; return a number that no other has (never 0), and its answer.

        Raises:
            KeyError: the class is no message.
        """
        answers = reply_kinds(message)
        number = self._number % HIGHEST_NUMBER + 1
        while number in self._pending:
            number = number % HIGHEST_NUMBER + 1
        self._number = number
        future: asyncio.Future[Any] = self._loop.create_future()
        now, name = self._loop.time(), message.__name__
        until = now + timeout
        self._pending[number] = PendingRequest(
            future, into, on_interim, on_progress, name, answers, timeout, now, until, until
        )
        if until < self._alarm_at:
            self._set_alarm(until)
        return number, future

    def remove(self, number: int) -> None:
        """Forget a request: it was answered, or its requester has gone."""
        self._pending.pop(number, None)

    def choose_sink(self, header: Header, remote: str) -> BodySink:
        """Return the sink of a reply's body; ``remote`` is the other side's name.

        Raises:
            BadMessage: the requester expects a body of another length.
        """
        pending = self._pending.get(header.request)
        if pending is None or pending.future.done():
            return Discard(header.body)
        views = () if pending.into is None or header.flags & _INTERIM else pending.into
        room = sum(map(len, views))
        if room != header.body:
            raise BadMessage(
                f"the reply of {remote} to {pending.name} has {header.body} bytes, not {room}"
            )
        return RequesterMemory(views)

    def receive(self, frame: Frame, remote: str) -> None:
        """Give a reply to its request.

        Raises:
            BadMessage: it cannot be read, or does not answer this request.
        """
        header = frame.header
        if header.kind == PROGRESS and header.flags & _INTERIM:
            self._extend(header.request, decode(PROGRESS, frame.meta))
            return
        pending = self._pending.get(header.request)
        if pending is None or pending.future.done():
            return
        if isinstance(frame.sink, Discard):
            return  # it began before its request, and its checksum was not verified
        interim = header.flags & _INTERIM
        if header.kind not in (pending.answers.interim if interim else pending.answers.final):
            raise BadMessage(f"{remote} answered {pending.name} by a message of kind {header.kind}")
        message = decode(header.kind, frame.meta)
        if not interim:
            pending.future.set_result(message)
        elif pending.on_interim is not None:
            try:
                pending.on_interim(message)
            except (Exception, asyncio.CancelledError) as error:
                # The requester's own: it fails this request, and no other on the connection.
                pending.future.set_exception(error)

    def _extend(self, number: int, progress: Progress) -> None:
        """Extend request ``number`` and, while it is uploading, the requests queued behind it."""
        for other, pending in self._pending.items():
            behind = (other - number) % HIGHEST_NUMBER < HIGHEST_NUMBER // 2  # numbers wrap around
            if other == number or (progress.upload and behind):
                pending.extend(progress.size, self._loop.time())
                pending.reply_by = pending.until

    def extend_for_download(self, number: int, size: int) -> None:
        """Extend request ``number``, whose reply is arriving, and those that may queue behind it.

        Replies come in any order. But a reply that was already overdue when request ``number`` started is not merely queued, so a stream of downloads cannot keep a stuck request alive.
        """
        started = self._pending[number].started if number in self._pending else -math.inf
        for pending in self._pending.values():
            if started <= pending.reply_by:
                pending.extend(size, self._loop.time())

    def fail(self, error: Callable[[], ParamserverError]) -> None:
        """Fail every request, each with an error of its own; there will be no more."""
        self._set_alarm(math.inf)
        for pending in self._pending.values():
            pending.fail(error())

    def _set_alarm(self, until: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm_at = until
        self._alarm = self._loop.call_at(until, self._ring) if until < math.inf else None

    def _ring(self) -> None:
        """Fail the requests whose timeout has passed; wake again at the next one."""
        # A timer may ring a tick of the clock early.
        due = max(self._loop.time(), self._alarm_at)
        soonest = math.inf
        for pending in self._pending.values():
            if pending.until <= due:
                pending.fail(self._late(pending))
            else:
                soonest = min(soonest, pending.until)
        self._alarm = None
        self._set_alarm(soonest)

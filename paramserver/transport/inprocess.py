"""Requests of a peer to itself: no socket, no packing, one copy of each body."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from paramserver.base.waiting import Notifier
from paramserver.errors import BadMessage, ConnectionLost, DeadlineExceeded
from paramserver.transport.incoming import IncomingRequests
from paramserver.transport.receive_budget import ReceiveBudget, ReceiveBuffer
from paramserver.transport.requests import Buffer, Handler, Request, Response, flat, from_failure
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.handshake import Failure, Progress
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")


@dataclass(slots=True)
class _Pending:
    future: asyncio.Future[Any]
    into: Sequence[memoryview]
    on_interim: Callable[[object], None] | None
    on_progress: Callable[[int], None] | None
    timeout: float
    limit: asyncio.Timeout | None = None


class LoopbackChannel:
    """A `paramserver.transport.network.Channel` to ``handler``, which is of this very process.

    A body is copied into memory of ``budget``, as if it had arrived: the handler may keep it for longer
    than its requester waits. An answer that is there at once costs no turn of the event loop.
    """

    def __init__(self, me: Identity, handler: Handler, budget: ReceiveBudget) -> None:
        self.remote = me
        self._incoming = IncomingRequests(
            asyncio.get_running_loop(), handler, self._respond, lambda: None
        )
        self._room = Notifier()
        self._share = budget.share(self._room.notify)
        self._pending: dict[int, _Pending] = {}
        self._number = 0
        self._changes = Notifier()
        self.closed = False

    def __repr__(self) -> str:
        return f"<LoopbackChannel of {self.remote.name}, {len(self._pending)} requests under way>"

    async def request(
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_interim: Callable[[object], None] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Have the handler answer a request; see `paramserver.transport.network.Channel.request`."""
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        arrived = None
        if body:
            # What goes to other peers leaves first, and is on its way meanwhile.
            await asyncio.sleep(0)
            arrived = await self._copy(body, timeout)
        if self.closed:
            if arrived is not None:
                arrived.release()
            raise self._lost()
        self._number = number = self._number + 1
        future: asyncio.Future[A] = loop.create_future()
        views = [*map(flat, into or ())]
        self._pending[number] = _Pending(future, views, on_interim, on_progress, timeout)
        try:
            self._incoming.answer(Request(self, message, arrived, number, attempt))
            if not future.done():
                async with asyncio.timeout_at(until) as self._pending[number].limit:
                    await future
            return future.result()
        except TimeoutError:
            raise self._late(message, timeout) from None
        finally:
            del self._pending[number]
            del future  # a failed future and this frame would form a reference cycle

    async def _copy(self, body: Sequence[Buffer], timeout: float) -> ReceiveBuffer:
        """Copy a body into memory of the budget, once there is room."""
        pieces = [flat(piece) for piece in body]
        length = sum(map(len, pieces))
        taken = self._share.take(length)
        if taken is None:
            found: list[ReceiveBuffer] = []

            def take() -> bool:
                if (buffer := self._share.take(length)) is not None:
                    found.append(buffer)
                return bool(found)

            try:
                await self._room.until(take, timeout)
            finally:
                if not found:
                    self._share.leave()
                    self._room.notify()
            if not found:
                raise DeadlineExceeded(
                    f"{self.remote.name} had no memory for {length} more bytes of its own within "
                    f"{timeout:g} s: raise cluster.timeout, or start another shard"
                )
            (taken,) = found
        # The budget remembers one request that waits, of all that share its place: others ask anew.
        self._room.notify()
        start = 0
        for piece in pieces:
            taken.view[start : start + len(piece)] = piece
            start += len(piece)
        return taken

    def _respond(self, number: int, answer: Response) -> None:
        """Take the handler's answer, and copy its body to its requester, if that still waits."""
        pending = self._pending.get(number)
        try:
            if pending is None or pending.future.done():
                return
            if isinstance(answer.message, Failure):
                pending.future.set_exception(from_failure(answer.message))
            elif not _fill(pending.into, answer.body):
                name = type(answer.message).__name__
                pending.future.set_exception(BadMessage(f"{name} has a body of another length"))
            else:
                pending.future.set_result(answer.message)
        finally:
            if answer.on_sent is not None:
                answer.on_sent()

    def send_interim(self, message: object, number: int) -> None:
        """Give the requester an answer before the answer to request ``number``."""
        pending = self._pending.get(number)
        if pending is None:
            return
        if isinstance(message, Progress):
            if pending.limit is not None and not pending.limit.expired():
                pending.limit.reschedule(asyncio.get_running_loop().time() + pending.timeout)
            if pending.on_progress is not None:
                pending.on_progress(message.size)
        elif pending.on_interim is not None:
            pending.on_interim(message)

    def add_close_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the channel closes; at once if it has closed already."""
        if self.closed:
            callback()
        else:
            self._changes.subscribe(callback)

    async def close(self) -> None:
        """Close the channel; what waits for an answer fails."""
        if not self.closed:
            self.closed = True
            for pending in self._pending.values():
                if not pending.future.done():
                    pending.future.set_exception(self._lost())
            self._incoming.cancel()
            self._changes.notify()
        await self._incoming.ended()

    def _lost(self) -> ConnectionLost:
        return ConnectionLost(
            f"{self.remote.name} is leaving, and answers its own requests no more"
        )

    def _late(self, message: object, timeout: float) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"no answer to {type(message).__name__} within {timeout:.1f} s from {self.remote.name}, "
            "which is this very peer: raise cluster.timeout"
        )


def _fill(into: Sequence[memoryview], body: Sequence[Buffer]) -> bool:
    """Copy a body into views of just its length; return False if they have another one.

    An answer without a body leaves them as they are.
    """
    pieces = [flat(piece) for piece in body]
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
            target[:count] = piece[:count]
            target, piece = target[count:], piece[count:]
    return True

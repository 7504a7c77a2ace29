"""Carries a peer's requests to itself, without a socket or serialization.

A body is copied at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from paramserver.base import Notifier
from paramserver.errors import BadMessage, ConnectionLost, DeadlineExceeded
from paramserver.rpc.incoming import IncomingRequests
from paramserver.rpc.pending import PendingRequest, PendingRequests
from paramserver.rpc.receive_budget import (
    ReceiveBudget,
    ReceiveBuffer,
    RequestBody,
)
from paramserver.rpc.requests import (
    Buffer,
    Handler,
    Request,
    Response,
    byte_view,
    fill,
    from_failure,
)
from paramserver.rpc.wire.handshake import Identity
from paramserver.rpc.wire.messages import Failure, Progress
from paramserver.rpc.wire.registry import RequestMessage


class LoopbackChannel:
    """A `paramserver.rpc.network.Channel` to a handler in the same process.

    A request's body is copied into a buffer from ``budget``, because the handler may keep it after
    the request has ended. A message class can avoid this copy with `RequestMessage.body_by_reference`.
    If the handler responds synchronously, the reply is delivered without waiting for the event loop.
    """

    def __init__(self, me: Identity, handler: Handler, budget: ReceiveBudget) -> None:
        self.remote = me
        self._loop = asyncio.get_running_loop()
        self._incoming = IncomingRequests(self._loop, handler, self._respond, lambda: None)
        self._memory_freed = Notifier()
        self._quota = budget.quota(self._memory_freed.notify)
        self._pending = PendingRequests(self._loop, self._timeout_error)
        self._changes = Notifier()
        self.closed = False

    def __repr__(self) -> str:
        return f"<LoopbackChannel of {self.remote.name}, {len(self._pending)} pending>"

    async def request[A](
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Pass a request directly to this process's own handler, and return the reply.

        `paramserver.rpc.network.Channel.request` describes the arguments.
        """
        buffer: RequestBody | None = None
        if body:
            # Let requests to other peers go out first, so that they overlap with the work here.
            await asyncio.sleep(0)
            if message.body_by_reference and len(body) == 1:
                buffer = RequestBody(byte_view(body[0]))
                buffer.by_reference = True
            else:
                buffer = await self._copy(body, timeout)
        if self.closed:
            if buffer is not None:
                buffer.release()
            raise self._connection_error()
        views = [*map(byte_view, into or ())]
        number, future = self._pending.add(type(message), timeout, views, on_progress)
        try:
            self._incoming.dispatch(Request(self, message, buffer, number, attempt))
            reply: A = await future
            return reply
        finally:
            self._pending.remove(number)
            del future  # a failed future and this frame would form a reference cycle

    async def _copy(self, body: Sequence[Buffer], timeout: float) -> ReceiveBuffer:
        """Copy a request's body into a `ReceiveBudget` buffer, waiting for memory if necessary."""
        pieces = [byte_view(piece) for piece in body]
        length = sum(map(len, pieces))
        acquired = self._quota.acquire(length)
        if acquired is None:
            buffers: list[ReceiveBuffer] = []

            def try_acquire() -> bool:
                if (buffer := self._quota.acquire(length)) is not None:
                    buffers.append(buffer)
                return bool(buffers)

            try:
                await self._memory_freed.until(try_acquire, timeout)
            finally:
                if not buffers:
                    self._quota.cancel_wait()
                    self._memory_freed.notify()
            if not buffers:
                raise DeadlineExceeded(
                    f"{self.remote.name} had no memory for a local request of {length} bytes within "
                    f"{timeout:g} s: raise cluster.timeout, or start another shard"
                )
            (acquired,) = buffers
        # The budget tracks one waiter per quota, so wake the others to queue up again.
        self._memory_freed.notify()
        fill(acquired.views, pieces)
        return acquired

    def _respond(self, number: int, response: Response) -> None:
        """Deliver the handler's response, and copy its body if the requester is still waiting."""
        pending = self._pending.get(number)
        try:
            if pending is None:
                return
            size = sum(len(byte_view(piece)) for piece in response.body)
            if isinstance(response.message, Failure):
                pending.future.set_exception(from_failure(response.message))
            elif not fill(pending.buffers_for(size), response.body):
                name = type(response.message).__name__
                pending.future.set_exception(BadMessage(f"{name} has a body of the wrong length"))
            else:
                pending.future.set_result(response.message)
        finally:
            if response.on_sent is not None:
                response.on_sent()

    @property
    def address(self) -> str:
        """The remote address, which is always empty because this channel has no socket."""
        return ""

    def send_progress(self, progress: Progress, number: int) -> None:
        """Tell the sender of request ``number`` about progress, which extends its timeout."""
        pending = self._pending.get(number)
        if pending is None:
            return
        pending.deadline = self._loop.time() + pending.timeout
        if pending.on_progress is not None:
            pending.on_progress(progress.size)

    def add_close_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` when the channel closes; at once if it has closed already.

        Returns:
            A function that removes the callback.
        """
        if self.closed:
            callback()
            return lambda: None
        return self._changes.subscribe(callback)

    async def close(self) -> None:
        """Close the channel and fail all pending requests."""
        if not self.closed:
            self.closed = True
            self._pending.fail(self._connection_error)
            self._incoming.cancel()
            self._changes.notify()
        await self._incoming.ended()

    def _connection_error(self) -> ConnectionLost:
        return ConnectionLost(
            f"{self.remote.name} is shutting down and no longer serves local requests"
        )

    def _timeout_error(self, pending: PendingRequest) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"no reply to {pending.name} within {pending.timeout:.1f} s from {self.remote.name} "
            "(this process): raise cluster.timeout"
        )

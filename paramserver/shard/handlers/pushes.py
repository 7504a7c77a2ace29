"""Handles SSP and ASP pushes; `paramserver.shard.dense.pushes` applies them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from paramserver.base import Floats
from paramserver.errors import (
    BadMessage,
    NonFinite,
    ParamserverError,
)
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    await_response,
    handles,
)
from paramserver.shard import replies
from paramserver.shard.dense.pushes import SequencedPush, apply_directly, replayed_payloads
from paramserver.shard.handlers.base import AnyRequest, ShardHandlers
from paramserver.shard.messages import (
    Push,
    PushReply,
)
from paramserver.shard.slice import Slice


class PushHandlers(ShardHandlers):
    """Applies each push once, and replies when it is committed."""

    @handles(Push)
    def _push(self, request: Request[Push]) -> HandlerResult:
        return self._after_decoding(request, 1, partial(self._decoded_push, request))

    def _decoded_push(self, request: Request[Push], decoded: Floats | None) -> HandlerResult:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        if message.sets_rows and table.spec.size:
            raise BadMessage(f"table {table.name!r} has dense weights, so its rows cannot be set")
        if message.is_delta and table.spec.rows:
            raise BadMessage(f"table {table.name!r} has sparse rows, so it takes no deltas")
        gradient, rows = self._pushed(
            request, table, slices, [message.rows], decoded, sets_rows=message.sets_rows
        )
        if table.update_limit is not None:
            table.raise_if_paused(min(slice_.n for slice_ in slices))
        payloads = replayed_payloads(table, message, slices, request.body)
        is_simple = len(slices) == 1 and not payloads
        runner = self._applier.inline_runner(table, gradient.size) if is_simple else None
        staleness = apply_directly(table, message, slices[0], gradient, runner) if runner else None
        if staleness is not None:
            response = Response(PushReply(True, 0, staleness, 1, table.dedup.ticket))
            if slices[0].replicated and slices[0].is_committed:  # a chain of one
                return response
            return self._after_commit(request, table, slices, lambda: response)
        push = SequencedPush(table, message, slices, gradient, *rows, payloads=payloads)
        if push.has_job:
            done = self._applier.submit(push, request.keep().release)
            reply = partial(self._applied, request, push, slices, done)
            return reply() if done.done() else _reply_after(done, reply)
        if not push.in_flight_mask:
            return self._after_commit(
                request, table, slices, lambda: replies.push_reply(push, committed=True)
            )

        # An earlier attempt is in flight. Once it ends, this retry is either a duplicate or new.
        def retry(ended: bool) -> HandlerResult:
            if ended:
                return self._decoded_push(request, decoded)
            return replies.push_reply(push, committed=False)

        return self._reply_when(request, table, push.original_finished, retry)

    def _applied(
        self,
        request: AnyRequest,
        push: SequencedPush,
        slices: Sequence[Slice],
        done: asyncio.Future[None],
    ) -> HandlerResult:
        # Raising the future's own error would form a reference cycle through this frame.
        error = done.exception()
        if isinstance(error, NonFinite):
            raise self._rejection(str(error))
        if isinstance(error, ParamserverError):
            raise error.copy()
        return self._after_commit(
            request,
            push.table,
            slices,
            lambda: replies.push_reply(push, committed=not push.in_flight_mask),
        )


async def _reply_after(done: asyncio.Future[None], reply: Callable[[], HandlerResult]) -> Response:
    """Wait until ``done`` has a result or an error, and then return the response of ``reply``."""
    await asyncio.wait((done,))
    return await await_response(reply())

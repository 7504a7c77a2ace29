"""Handles SSP and ASP pushes; `paramserver.shard.dense.pushes` applies them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

from paramserver.base import Floats, PeerId
from paramserver.errors import (
    BadMessage,
    NonFinite,
    Overloaded,
    ParamserverError,
    ShadowLost,
)
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    await_response,
    handles,
)
from paramserver.shard import replies
from paramserver.shard.compression.service import encoded_size
from paramserver.shard.dense.pushes import DeltaPush, GradientPush, SequencedPush, apply_directly
from paramserver.shard.dense.ranges import split
from paramserver.shard.handlers.base import ShardHandlers
from paramserver.shard.messages import (
    Pull,
    PullReply,
    Push,
    PushReply,
)
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable

_DELTA = None, 1.0, None, ()
"""The ranges, the scale, the learning rate and the rows of a delta, which is added as it is."""


class PushHandlers(ShardHandlers):
    """Applies each push once, and replies when it is committed."""

    @handles(Push)
    def _push(self, request: Request[Push]) -> HandlerResult:
        if request.message.is_delta:
            return self._push_delta(request)
        if not request.message.encoded:
            return self._push_gradient(request, None)
        return self._after_decoding(request, 1, partial(self._push_gradient, request))

    def _target(self, request: Request[Push]) -> tuple[ShardTable, list[Slice]]:
        """Return the table and the slices of a push, after the checks that any push needs."""
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        if message.sets_rows and table.spec.size:
            raise BadMessage(f"table {table.name!r} has dense weights, so its rows cannot be set")
        if message.returned is not None:  # checked now, because a refused push must change nothing
            split(message.returned, [slice_.size for slice_ in slices])
        if table.update_limit is not None:
            table.raise_if_paused(min(slice_.n for slice_ in slices))
        return table, slices

    def _push_delta(self, request: Request[Push]) -> HandlerResult:
        """Accept a delta. A compressed one stays so until it is added."""
        message = request.message
        table, slices = self._target(request)
        if table.spec.rows or table.optimizer.name != "sgd":
            raise BadMessage(
                f"table {table.name!r} has rows or an optimizer, so it takes no deltas"
            )
        if (message.ranges, message.scale, message.learning_rate, message.rows) != _DELTA:
            raise BadMessage("a delta cannot have ranges, a scale, a learning rate or rows")
        if message.encoded:
            body = self._words(request, encoded_size(table, slices))
        else:
            body = self._body(request, slices)
        push = DeltaPush(table, message, slices, body)
        return self._submit(request, push, slices, partial(self._push_delta, request))

    def _push_gradient(self, request: Request[Push], decoded: Floats | None) -> HandlerResult:
        message = request.message
        table, slices = self._target(request)
        values, rows = self._pushed(
            request, table, slices, [message.rows], decoded, sets_rows=message.sets_rows
        )
        runner = self._applier.inline_runner(table, values.size) if len(slices) == 1 else None
        staleness = apply_directly(table, message, slices[0], values, runner) if runner else None
        if staleness is not None:
            outcome = PushReply(True, 0, staleness, 1, table.dedup.ticket)
            if slices[0].replicated and slices[0].is_committed:  # a chain of one
                return self._reply(request, table, slices, outcome)
            reply = partial(self._reply, request, table, slices, outcome)
            return self._after_commit(request, table, slices, reply)
        push = GradientPush(table, message, slices, values, *rows)
        return self._submit(request, push, slices, partial(self._push_gradient, request, decoded))

    def _submit(
        self,
        request: Request[Push],
        push: SequencedPush,
        slices: Sequence[Slice],
        start_over: Callable[[], HandlerResult],
    ) -> HandlerResult:
        """Apply what is new of a push, and reply once it is committed."""
        table = push.table
        if push.has_job:
            done = self._applier.submit(push, request.keep().release)
            reply = partial(self._applied, request, push, slices, done)
            return reply() if done.done() else _reply_after(done, reply)
        if not push.in_flight_mask:
            return self._after_commit(
                request, table, slices, lambda: Response(replies.push_reply(push, committed=True))
            )

        # An earlier attempt is in flight. Once it ends, this retry is either a duplicate or new.
        def retry(ended: bool) -> HandlerResult:
            if ended:
                return start_over()
            return Response(replies.push_reply(push, committed=False))

        return self._reply_when(request, table, push.original_finished, retry)

    def _applied(
        self,
        request: Request[Push],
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

        def reply() -> HandlerResult:
            outcome = replies.push_reply(push, committed=not push.in_flight_mask)
            return self._reply(request, push.table, slices, outcome)

        return self._after_commit(request, push.table, slices, reply)

    def _reply(
        self, request: Request[Push], table: ShardTable, slices: Sequence[Slice], outcome: PushReply
    ) -> HandlerResult:
        """Reply to a push once its slices are committed, with their weights if it asks for them.

        This needs no read lease. Each slice's backups have acknowledged a change that it made after the
        request arrived, so no newer primary had committed anything by then. That proof is lacking for
        a slice that had the push already, and its worker then has to pull.
        """
        message = request.message
        if not message.return_weights or outcome.slices < len(slices):
            return Response(outcome)
        if message.shadows and message.returned is None:
            return self._reply_with_shadows(request, table, slices, outcome)
        versions, body = replies.weights_of(
            slices, None, uncommitted=False, ranges=message.returned
        )
        try:
            request.require_room(body=body)
        except Overloaded:  # an error would make the worker send its push again
            return Response(outcome)
        return Response(outcome.with_news(versions), body)

    def _reply_with_shadows(
        self, request: Request[Push], table: ShardTable, slices: Sequence[Slice], outcome: PushReply
    ) -> HandlerResult:
        message = request.message
        worker = str(PeerId(message.worker, message.incarnation))
        pull = Pull(table.name, [], None, worker=worker, shadows=message.shadows)

        def with_news(pulled: Response) -> Response:
            news = cast(PullReply, pulled.message)
            return Response(outcome.with_news(news.versions, news.shadows), pulled.body)

        async def later(pulling: Awaitable[Response]) -> Response:
            try:
                return with_news(await pulling)
            except ShadowLost:
                return Response(outcome)

        try:
            pulled = self._weights(request, pull, table, slices)
        except Overloaded, ShadowLost:
            return Response(outcome)
        return with_news(pulled) if isinstance(pulled, Response) else later(pulled)


async def _reply_after(done: asyncio.Future[None], reply: Callable[[], HandlerResult]) -> Response:
    """Wait until ``done`` has a result or an error, and then return the response of ``reply``."""
    await asyncio.wait((done,))
    return await await_response(reply())

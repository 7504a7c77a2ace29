"""Handles the partial sums of BSP steps; `paramserver.shard.dense.steps` adds and applies them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import cached_property, partial
from itertools import islice

import numpy as np

from paramserver.base import Clock, Floats, PeerId, precise_clock
from paramserver.config import Rows
from paramserver.errors import (
    BadMessage,
    NotStaged,
)
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    await_response,
    handles,
    size_class,
)
from paramserver.shard import replies
from paramserver.shard.applier import Applier
from paramserver.shard.dense.ranges import expand
from paramserver.shard.dense.steps import StepWork, accept_sums, unblocked_slices
from paramserver.shard.dense.sums import HeldBodies, HeldBody
from paramserver.shard.handlers.base import ShardHandlers
from paramserver.shard.messages import (
    MAX_MISSING,
    PushSums,
    PushSumsReply,
    StageSums,
    StageSumsReply,
    StepRate,
)
from paramserver.shard.slice import Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable
from paramserver_kernels.engine.magnitude import euclidean_norm

MAX_INLINE_NORM_SIZE = 1 << 20
"""Largest array, in elements, whose norm is computed on the event loop (about 0.2 ms)."""


class StepHandlers(ShardHandlers):
    """Accepts partial sums, and replies when their step has closed."""

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        super().__init__(me, applier, store, wait=wait)
        self._bodies = HeldBodies()
        applier.published.subscribe(self._apply_unblocked_steps)

    @cached_property
    def _now(self) -> Clock:
        return precise_clock()

    @handles(StageSums)
    def _stage_sums(self, request: Request[StageSums]) -> Response:
        message = request.message
        staging = self._store.staging.get(request.message.table)
        if len(request.body) % 4:
            raise BadMessage(f"staged sums have {len(request.body)} bytes, not a multiple of 4")
        if staging is None or staging.attempt != request.attempt:
            return Response(StageSumsReply(False))
        worker = PeerId(message.worker, message.incarnation)
        body = np.frombuffer(request.body, "f4")
        stored = staging.put(message.slice, worker, message.step, message.token, body)
        return Response(StageSumsReply(stored))

    def _staged_body(self, request: Request[PushSums]) -> memoryview:
        """Return the body that a push's worker has sent ahead, or raise `NotStaged`."""
        message = request.message
        worker = PeerId(request.message.worker, request.message.incarnation)
        _, (slice_, *_) = self._find(request, message.table, message.slices)
        staging = self._store.staging.get(message.table)
        body = staging.take(slice_.index, worker, message.step, message.staged) if staging else None
        if body is None:
            raise NotStaged(f"slice {slice_.name} lacks the sums that {worker} has staged")
        return body.data.cast("B")

    @handles(PushSums)
    def _push_sums(self, request: Request[PushSums]) -> HandlerResult:
        message = request.message
        if message.staged:
            request.body = self._staged_body(request)
        return self._after_decoding(
            request, len(message.subtrees), partial(self._decoded_sums, request)
        )

    def _decoded_sums(self, request: Request[PushSums], decoded: Floats | None) -> HandlerResult:
        message = request.message
        arrived = self._now()
        table, slices = self._find(request, message.table, message.slices)
        counts = [subtree.rows for subtree in message.subtrees]
        values, rows = self._pushed(request, table, slices, counts, decoded)
        if message.bound is not None and request.by_reference and decoded is None:
            norm = message.bound
        elif values.size > MAX_INLINE_NORM_SIZE and decoded is None:  # see `Applier.decode_push`
            return self._push_large_sums(request, values, rows, arrived)
        else:
            norm = euclidean_norm(values)
        return self._accept_sums(request, table, slices, values, rows, norm, arrived)

    async def _push_large_sums(
        self, request: Request[PushSums], values: Floats, rows: list[list[Rows]], arrived: float
    ) -> Response:
        """Accept a large BSP push, after computing its norm on a thread to spare the event loop."""
        norm = await asyncio.get_running_loop().run_in_executor(None, euclidean_norm, values)
        table, slices = self._find(request, request.message.table, request.message.slices)
        return await await_response(
            self._accept_sums(request, table, slices, values, rows, norm, arrived)
        )

    def _accept_sums(
        self,
        request: Request[PushSums],
        table: ShardTable,
        slices: Sequence[Slice],
        values: Floats,
        rows: list[list[Rows]],
        norm: float,
        arrived: float,
    ) -> HandlerResult:
        """Accept the partial sums of a BSP step, and reply once the step has closed.

        A run's worker may ask for an *early reply*, which is sent when the step is applied but not
        yet committed. The worker then computes the next step while this step is replicated. An early
        reply is not an acknowledgment, because a failover can still undo the step. So every reply
        says which steps are committed, and the worker must be ready to compute all later steps again.

        For example, the early reply for step 6 carries the weights of step 7 and ``committed=6``,
        which means that steps 0 to 5 are safe. If the primary dies now, its backup is still at step
        6. It rejects the push for step 7 with `StepNotOpen`, and the worker repeats step 6, with the
        same result. A worker that will not push step 7 would never get that error, so it does not ask
        for an early reply in step 6.
        """
        message = request.message
        if table.update_limit is not None and any(s.step <= message.step for s in slices):
            table.raise_if_paused(message.step)
        if math.isnan(norm):
            table.rejected += 1
            first = message.subtrees[0].start
            last = message.subtrees[-1].stop - 1
            what = (
                f"microbatch {first}" if first == last else f"a microbatch from {first} to {last}"
            )
            raise self._rejection(
                f"{what} of step {message.step} for table {table.name!r}, pushed by "
                f"{message.worker}, contains NaN or infinity"
            )
        if message.ranges is not None:
            values = expand(values, message.ranges, sum([slice_.size for slice_ in slices]))
        # Only a body that takes up room in the transport may have to be copied out of it.
        size = 0 if message.staged or request.by_reference else size_class(len(request.body))
        body = HeldBody(self._bodies, size, request.keep().release)
        try:
            encoded = request.body if message.encoded else None
            new = accept_sums(table, message, slices, values, norm, body, rows, encoded)
        finally:
            body.release()
        if new:
            self._advance(table, new)
        if message.norm is not None:
            self._apply_unblocked_steps()
        step = message.step
        has_solver = table.spec.combine == "solver"
        early = message.early and table.serves_uncommitted
        if has_solver:
            is_closed = replies.gradient_condition(table, slices, step)
        else:
            is_closed = partial(replies.has_reached, table, slices, step + 1, uncommitted=early)

        def is_measured() -> bool:
            return all(s.step > step or s.sums.square is not None for s in slices)

        # If the request covers only part of the table, the client needs these slices' squares to
        # compute the norm. It must hear from every primary, to notice one that has lost its sums.
        needs_squares = message.measure and len(slices) < table.spec.slices
        ready = (lambda: is_closed() or is_measured()) if needs_squares else is_closed

        def reply(is_ready: bool) -> Response:
            closed = is_ready and (not needs_squares or is_closed())
            has_squares = is_ready and message.measure and is_measured()
            returned = slices if closed and message.return_weights and not has_solver else ()
            versions, weights = replies.weights_of(returned, step + 1, uncommitted=early)
            outcome = PushSumsReply(
                closed,
                committed=step + 1 if closed and has_solver else replies.committed_step(slices),
                duplicates=len(slices) - len(new),
                held=self._now() - arrived,
                versions=versions,
                squares=[s.square_of(step) for s in slices] if has_squares else [],
                missing=() if is_ready else _missing(slices, step),
                rate=_other_rate(slices, message) if closed else None,
            )
            return Response(outcome, weights)

        return self._reply_when(request, table, ready, reply, message.wait)

    def _advance(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        """Queue the work that adds up the slices' gradients, and applies each complete BSP step."""
        work = StepWork(table, slices, self._bodies)
        if work.has_job:
            self._applier.submit(work, work.release)

    def _apply_unblocked_steps(self) -> None:
        """Apply the BSP steps that no longer have to wait for replication or for the gradient norm.

        The steps are applied even if the requests that pushed their gradients have ended.
        """
        for table in self._store.tables.values():
            if table.blocked:
                slices = unblocked_slices(table)
                if slices:
                    self._advance(table, slices)


def _missing(slices: Sequence[Slice], step: int) -> tuple[int, ...]:
    """Return some microbatches of ``step`` that one of the slices is waiting for."""
    for slice_ in slices:
        if slice_.step == step and not slice_.sums.is_complete:
            return tuple(islice(slice_.sums.missing(), MAX_MISSING))
    return ()


def _other_rate(slices: Sequence[Slice], message: PushSums) -> StepRate | None:
    """Return the rate with which a push's step was applied, if it is known and not the push's own."""
    for slice_ in slices:
        rate = slice_.last_rate if slice_.step == message.step + 1 else None
        if rate is not None and rate.learning_rate != message.learning_rate:
            return rate
    return None

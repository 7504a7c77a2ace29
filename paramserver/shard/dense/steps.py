"""BSP steps: accept the partial sums of a push, add them up, and apply the step. No I/O.

A slice applies its open step once all microbatches have arrived and the previous step is committed.
Replication therefore overlaps with the workers' next step, but is never more than one step behind.

With global-norm clipping, a step takes two passes. The first pass adds the sums and computes each
slice's sum of squares. The second pass applies the update, which requires the norm over all slices. A
shard that is the primary of the whole table computes this norm itself. Otherwise a client collects
the sums of squares from all primaries, and sends them the norm.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats, PeerId, Span
from paramserver.config import Rows, global_norm, is_subtree
from paramserver.errors import BadMessage, NonFinite, ParamserverError, Rejected, StepNotOpen
from paramserver.shard.dense import ranges
from paramserver.shard.dense.payloads import Payload, payloads_of
from paramserver.shard.dense.sums import HeldBodies, HeldBody, SubtreeSum
from paramserver.shard.dense.update_ops import clipping_ops
from paramserver.shard.jobs import Job, Op
from paramserver.shard.messages import PushSums, Ranges
from paramserver.shard.replication.messages import EncodedSum
from paramserver.shard.rows.update import missing_bytes
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, Work, require_writable
from paramserver_kernels.errors import NotFinite


def accept_sums(
    table: ShardTable,
    message: PushSums,
    slices: Sequence[Slice],
    values: Floats,
    norm: float,
    body: HeldBody,
    rows: Sequence[Sequence[Rows]] = (),
    encoded: memoryview | None = None,
) -> list[Slice]:
    """Add a push's partial sums to the slices that lack them. A rejected push changes nothing.

    Args:
        table: The target table.
        message: The request.
        slices: The target slices.
        values: The dense sums, one subtree after another. Each consists of the slices' concatenated
            elements, with zeros outside of `PushSums.ranges`.
        norm: The Euclidean norm of ``values``.
        body: The request body that contains ``values``. Each sum that is kept takes a reference to
            it.
        rows: For each subtree, the sum for each slice's rows, if the table has sparse tables.
        encoded: The compressed form of ``values``, if the push had one.

    Returns:
        The slices for which at least one of the sums was new.

    Raises:
        BadMessage: A subtree is invalid, or the number of microbatches differs from that of earlier
            pushes.
        Evicted: The worker was evicted.
        Rejected: The table is stopped or not BSP, or a slice is uninitialized.
        ShardFull: The rows would not fit.
        StepNotOpen: A slice has not reached the step.
    """
    require_writable(table, slices)
    table.dedup.raise_if_evicted(PeerId(message.worker, message.incarnation))
    table.raise_if_versioned()
    if not table.has_steps:
        raise Rejected(
            f"table {table.name!r} uses {table.spec.consistency.upper()}: call push() instead "
            "of push_microbatch()"
        )
    spans = _subtrees(table, message)
    missing = [_missing(table, slice_, message, spans) for slice_ in slices]
    if rows and not message.rows_checked:
        new_rows = [(slice_, rows[i][at]) for at, slice_ in enumerate(slices) for i in missing[at]]
        _require_room(table, new_rows)
    used: Sequence[Ranges | None] = [None] * len(slices)
    if message.ranges is not None:
        used = ranges.split(message.ranges, [slice_.size for slice_ in slices])
        for slice_, own in zip(slices, used, strict=True):
            ranges.require_few_edges(slice_.skips, slice_.sums.used, own)
    # Only a push to a single slice is kept in compressed form. Workers on other hosts send no others.
    payloads: list[Floats] = []
    if encoded and len(slices) == 1 and table.replays_updates(slices[0]):
        payloads = np.split(table.gradients.copy(np.frombuffer(encoded, np.float32)), len(spans))
    start = 0
    stride = sum([slice_.size for slice_ in slices])
    new = []
    for at, (slice_, indices) in enumerate(zip(slices, missing, strict=True)):
        for i in indices:
            part = values[i * stride + start :][: slice_.size]
            _, _, examples, weight, _ = message.subtrees[i]
            if weight is None:
                weight = examples
            subtree = SubtreeSum(spans[i], examples, weight, norm, part, body.acquire())
            if rows:
                subtree.rows = rows[i][at]
            if payloads:
                origin = message.worker, message.incarnation, message.handed, i
                subtree.encoded = (
                    (EncodedSum(spans[i].start, spans[i].stop, *origin), payloads[i]),
                )
            slice_.sums.describe(subtree, message.learning_rate, used[at])
            slice_.sums.add(subtree, message.microbatches)
        if indices:
            new.append(slice_)
            slice_.free_oldest()
        if message.norm is not None and message.step == slice_.closed_steps:
            slice_.sums.global_norm = message.norm
        start += slice_.size
    if new:
        table.applied += 1
    elif spans:
        table.duplicates += 1
    return new


def _require_room(table: ShardTable, gradients: Sequence[tuple[Slice, Rows]]) -> None:
    """Raise `ShardFull` unless the shard has room for the new rows in these gradients.

    The check is made when a push arrives, because a step that is complete can no longer be refused.
    """
    parts = [(slice_.rows, rows) for slice_, rows in gradients if slice_.rows is not None]
    upper_bound = sum(
        len(block.keys) * store.row_bytes
        for partition, rows in parts
        for block, store in zip(rows, partition.stores, strict=False)
    )
    if not table.memory.has_room(upper_bound):
        table.memory.require_room(table.name, sum(missing_bytes(*part) for part in parts))


def _subtrees(table: ShardTable, message: PushSums) -> list[Span]:
    """Return the range of microbatches that each partial sum in a push covers.

    Raises `BadMessage` unless the ranges are subtrees of the step's summation tree, disjoint and in
    ascending order.
    """
    spans = [Span(subtree.start, subtree.stop) for subtree in message.subtrees]
    end = 0
    count = message.microbatches
    for span in spans:
        if span.stop > count:
            raise BadMessage(f"microbatch {span.stop - 1} is out of range: a step has {count}")
        if span.start < end or not is_subtree(span, count):
            raise BadMessage(
                f"microbatches {span.start} to {span.stop} of {count} are not a subtree, or not "
                "after the previous one"
            )
        end = span.stop
    if table.spec.combine != "update" and any(s.weight is not None for s in message.subtrees):
        raise BadMessage(
            f"step {message.step} of table {table.name!r}: microbatch weights require an optimizer"
        )
    return spans


def _missing(table: ShardTable, slice_: Slice, message: PushSums, spans: list[Span]) -> list[int]:
    """Return the positions in ``spans`` of the subtrees that a slice has not received yet.

    This is also where a worker learns that a failover has undone a step for which it had an early
    reply. The new primary is then one step behind the worker, so it rejects the worker's next push
    with `StepNotOpen`. The worker computes again from the last step that it knows to be committed.

    For example, a worker has early replies for step 6 from slices X and Y, and Y's primary dies
    before it has replicated that step. Y's new primary is still at step 6, and rejects the push for
    step 7. The worker pushes step 6 again. Y applies it, and X ignores it as a duplicate.

    See `accept_sums` for the other errors.
    """
    if message.step > slice_.step:
        raise StepNotOpen(
            f"cannot push step {message.step} to slice {slice_.name}, which is at step "
            f"{slice_.step}",
            step=slice_.step,
        )
    if message.step < slice_.closed_steps:
        return []
    sums = slice_.sums
    if sums.microbatches not in (0, message.microbatches):
        raise BadMessage(
            f"step {message.step} of table {table.name!r} has {sums.microbatches} microbatches, "
            f"not {message.microbatches}"
        )
    return [i for i, span in enumerate(spans) if not sums.covers(span)]


def unblocked_slices(table: ShardTable) -> list[Slice]:
    """Return the slices whose BSP step had to wait, and can now be applied.

    A step may wait for an earlier update to be replicated, or for the global gradient norm that
    clipping needs.
    """
    if table.spec.optimizer.clip_norm is not None and table.is_whole:
        norms: dict[int, float | None] = {}
        for slice_ in table.blocked.values():
            step = slice_.step
            if step not in norms:
                norms[step] = global_norm(other.square_of(step) for other in table.slices.values())
            if norms[step] is not None:
                slice_.sums.global_norm = norms[step]
    return [slice_ for slice_ in table.blocked.values() if _can_apply(table, slice_)]


def _can_apply(table: ShardTable, slice_: Slice) -> bool:
    """Return True if a slice that has all microbatches of its step may apply the step now.

    The previous step must be committed, which limits how far a failover can send the workers back;
    see `paramserver.shard.slice.RETAINED_STEPS`. With global-norm clipping, the norm must be known
    too.
    """
    sums = slice_.sums
    if table.spec.optimizer.clip_norm is not None and None in (sums.square, sums.global_norm):
        return False
    return slice_.is_committed


class StepWork(Work):
    """Work that adds up the slices' partial sums, and applies the step on each slice that is ready.

    If memory runs out, the work is retried rather than failed, because workers do not resend sums
    that were accepted. Call `release` once the work has ended.
    """

    retry_on_oom = True

    def __init__(self, table: ShardTable, slices: Sequence[Slice], bodies: HeldBodies) -> None:
        self.table = table
        self._bodies = bodies
        self._open: list[Slice] = []
        self._closing: list[Slice] = []
        self._measuring: dict[Slice, list[float]] = {}
        self._inputs: list[SubtreeSum] = []
        self._payloads: list[Payload] = []
        for slice_ in slices:
            sums = slice_.sums
            if not sums.is_complete:
                if bodies.over_limit or sums.has_additions:
                    self._open.append(slice_)
            elif _can_apply(table, slice_):
                sums.closing = True
                table.blocked.pop(slice_.index, None)
                self._closing.append(slice_)
            else:
                table.blocked[slice_.index] = slice_
                if table.spec.optimizer.clip_norm is not None:
                    self._measuring[slice_] = []
                elif bodies.over_limit:
                    self._open.append(slice_)
        self.wakes_waiters = bool(self._closing or self._measuring)

    def __repr__(self) -> str:
        return f"<StepWork of {self.table.name}: {len(self._closing)} slices close their step>"

    @property
    def has_job(self) -> bool:
        """True if any slice has sums to add or a step to apply, so that this work needs to run."""
        return bool(self._open or self._measuring or self._closing)

    def closes(self, slice_: Slice | None) -> bool:
        """Return True if this work applies a step to ``slice_``."""
        return slice_ in self._closing

    def prepare(self) -> Job:
        """Return the job that adds the partial sums, and computes the update of each complete step."""
        table = self.table
        kinds = payloads_of(self.table.spec)
        closing = [*filter(table.holds, self._closing)]
        still_open = [slice_ for slice_ in self._open if not slice_.sums.closing]
        measuring = [*filter(table.holds, self._measuring)]
        still_open += measuring
        optimizer = table.spec.optimizer
        first_pass = measuring if optimizer.clip_norm is not None else closing
        if self._bodies.over_limit:
            for slice_ in still_open:
                slice_.sums.leave_requests()
        if any(kind.owns_total for kind in kinds) or optimizer.clip_value is not None:
            for slice_ in first_pass:
                slice_.sums.leave_requests()  # the total is kept, widened or modified
        adding = [slice_.sums for slice_ in (*still_open, *closing) if slice_.sums.has_additions]
        sizes = [size for sums in adding for size in sums.buffer_sizes()]
        if sizes:
            # There is a sum besides the next weights.
            table.buffers.capacity = max(table.buffers.capacity, 2 * len(table.slices))
        buffers = iter([table.buffers.empty(size) for size in sizes])
        self._payloads = [kind(table, closing) for kind in kinds] if closing else []
        # All allocations succeeded, so nothing below can fail.
        ops: list[Op] = [op for sums in adding for op in sums.plan(buffers, self._inputs)]
        if optimizer.clips:
            for slice_ in first_pass:
                total = slice_.sums.borrow_total(self._inputs)
                trainable = table.trainable_ranges(slice_)
                squares = self._measuring.get(slice_, [])
                ops += clipping_ops(table, total, trainable, slice_.sums.divisor, squares)
        totals = [slice_.sums.take_total() for slice_ in closing]
        self._inputs += totals
        for payload in self._payloads:
            ops += payload.plan(totals)
        return Job(ops)

    def release(self) -> None:
        """Free the partial gradient sums that this work has used as inputs."""
        while self._inputs:
            self._inputs.pop().free()

    def finish(self, job: Job) -> None:
        """Record the sums of squares for clipping, and install the results of the completed steps."""
        for slice_, squares in self._measuring.items():
            slice_.sums.square = math.fsum(squares)
        while self._payloads:
            self._payloads.pop(0).publish(job)

    def fail(self, error: Exception) -> ParamserverError:
        """Handle a failure of the step's computation, and return the error to report.

        The step's sums are discarded. If they overflowed, the table stops accepting updates, because
        an addition cannot be undone.
        """
        table = self.table
        if isinstance(error, NotFinite):
            step = min(slice_.step for slice_ in (*self._closing, *self._measuring))
            table.stopped = NonFinite(
                f"step {step} of table {table.name!r} overflowed although each "
                "microbatch was finite: lower the learning rate"
            )
            error = table.stopped
        table.discard_sums()
        return super().fail(error)

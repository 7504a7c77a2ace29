"""SSP and ASP pushes: deduplicate a push, plan its update, and publish the result.

A push is identified by (worker, sequence) and updates the weights on its own. For BSP, see
`paramserver.shard.dense.steps`.

A push is a gradient, which the optimizer applies in full, or a *delta*, which a slice divides by the
rule of `paramserver.shard.dense.deltas`, and adds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

import numpy as np

from paramserver.base import Floats, PeerId
from paramserver.config import Rows
from paramserver.errors import (
    BadMessage,
    NonFinite,
    OutOfMemory,
    ParamserverError,
    Rejected,
    ShardFull,
)
from paramserver.shard.compression.slices import EncodedSlice
from paramserver.shard.dedup import UNSEEN
from paramserver.shard.dense import ranges
from paramserver.shard.dense.deltas import DeltaAddition, Round, choose_divisor
from paramserver.shard.dense.update_ops import Change, is_idle, plan_rows, update_ops
from paramserver.shard.jobs import Checksum, Job, Op
from paramserver.shard.messages import Push, Ranges
from paramserver.shard.replication.messages import AppliedDelta, DedupEntry, DeltaUpdates
from paramserver.shard.rows.update import RowUpdate
from paramserver.shard.slice import LastUpdate, Slice
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import is_bounded
from paramserver_kernels.errors import HostOutOfMemory, NotFinite
from paramserver_kernels.optimizer import OptimizerRunner, Update


def _log_push(table: ShardTable, message: Push, slices: Iterable[Slice]) -> None:
    """Record a push that slices have just published, for their backups and for later deltas."""
    worker = PeerId(message.worker, message.incarnation)
    entry = DedupEntry(*worker, message.sequence, message.acknowledged_below, ticket=message.ticket)
    for slice_ in slices:
        if message.is_delta and table.holds(slice_):
            table.dedup.record_delta(worker, slice_.index, slice_.n)
            entry = entry._replace(delta_version=slice_.n)
        if table.replication is not None:
            table.replication.record((slice_,), entry)


def apply_directly(
    table: ShardTable, message: Push, slice_: Slice, values: Floats, runner: OptimizerRunner
) -> int | None:
    """Apply a simple gradient to one slice at once, without the applier's queue.

    This is the fast path for small tables, where planning a job would take longer than the update.

    Returns:
        The push's staleness, or None if nothing was changed and `GradientPush` must handle the push.
        That is the case for a retry, an update that fails or resets the optimizer state, tensors that
        are or were left out, and a table with non-trainable state, training phases or sparse tables.

    Raises:
        Evicted, StaleSequence: See `paramserver.shard.dedup.DedupLog.check`.
        Quarantined: The update raised an unexpected error.
    """
    current = slice_.current
    if current is None or table.stopped or not table.has_plain_updates:
        return None
    if slice_.skips or message.ranges is not None:
        return None
    worker = PeerId(message.worker, message.incarnation)
    sequence = message.sequence
    below = message.acknowledged_below
    if table.dedup.check(worker, sequence, below) is not UNSEEN:
        return None
    table.dedup.raise_if_forgotten(worker, message.ticket)
    rate, momentum, step = table.spec.optimizer.hyperparameters_at(slice_.n, message.learning_rate)
    if step == 1 and slice_.state:
        return None
    momentum = 0.0 if message.workers > 1 else momentum
    try:
        state = slice_.writable_state()
        out = table.buffers.empty(slice_.size)
        # For a stateless optimizer, checking the result costs no more than checking the gradient.
        safe = slice_.bounded and bool(state) and is_bounded(values)
        update = Update(
            current.array, out, state, values, message.scale, rate, step, safe, momentum
        )
        bounded = runner.apply((update,))
    except NotFinite, OutOfMemory, HostOutOfMemory:
        return None
    except Exception as error:
        raise table.quarantine(error) from None
    staleness = max(slice_.n - message.slices[0].n, 0)
    table.staleness.add(staleness)
    table.applied += 1
    slice_.publish(out, bounded=bounded)
    table.dedup.record(worker, sequence, below, 1 << slice_.index, message.ticket)
    _log_push(table, message, (slice_,))
    return staleness


class SequencedPush(Work, ABC):
    """Work that applies an SSP or ASP push atomically to the slices that do not have it yet.

    Attributes:
        new: The slices to which the push is new.
        duplicates: The number of slices that already have the push.
        in_flight_mask: Bitmask of the slices still processing an earlier attempt of the push.
        has_job: True if there is something to compute, so the work must be submitted.
        staleness: For each new slice, the updates applied since the worker's pull.
    """

    def __init__(self, table: ShardTable, message: Push, slices: Sequence[Slice]) -> None:
        """Validate and accept a push to ``slices``. A rejected push changes nothing.

        Raises:
            Evicted: The worker was evicted.
            Rejected: The table is stopped or uses BSP, or a slice is uninitialized.
            StaleSequence: See `paramserver.shard.dedup.DedupLog.check`.
        """
        super().__init__(table, slices)
        self.worker = PeerId(message.worker, message.incarnation)
        self._message = message
        self._pulled = {ref.slice: ref.n for ref in message.slices}
        self.new: list[Slice] = []
        self._new_mask = 0
        self.duplicates = self.in_flight_mask = 0
        self.staleness: list[int] = []
        if table.has_steps:
            table.raise_if_versioned()
            raise Rejected(f"table {table.name!r} uses BSP: call push_microbatch() instead")
        sequence = message.sequence
        acknowledged_below = message.acknowledged_below
        seen = table.dedup.check(self.worker, sequence, acknowledged_below)
        for slice_ in slices:
            bit = 1 << slice_.index
            if seen.applied & bit:
                self.duplicates += 1
            elif seen.in_flight & bit:
                self.in_flight_mask |= bit
            else:
                self.new.append(slice_)
                self._new_mask |= bit
        self.has_job = bool(self.new)
        if self.new:
            table.dedup.raise_if_forgotten(self.worker, message.ticket)
            table.dedup.begin(
                self.worker, sequence, acknowledged_below, self._new_mask, message.ticket
            )
        if not self.new and not self.in_flight_mask:
            table.duplicates += 1

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.worker}, new to {len(self.new)} slices>"

    def original_finished(self) -> bool:
        """Return True once the first copy of this retried push is no longer being processed."""
        in_flight = self.table.dedup.in_flight(self.worker, self._message.sequence)
        return not in_flight & self.in_flight_mask

    @abstractmethod
    def _publish(self, *, bounded: bool) -> None:
        """Publish the results of the job."""

    @abstractmethod
    def _free(self) -> None:
        """Drop the push's arrays, because its reply may wait long for the commit."""

    def finish(self, job: Job) -> None:
        """Publish the new weights, and record the push as applied along with its staleness."""
        table = self.table
        if not self._message.sets_rows:  # only a gradient can be stale
            self.staleness = [max(slice_.n - self._pulled[slice_.index], 0) for slice_ in self.new]
        for staleness in self.staleness:
            table.staleness.add(staleness)
        table.applied += 1
        self._publish(bounded=job.bounded)
        _log_push(table, self._message, self.new)
        self._end([slice_ for slice_ in self.new if table.holds(slice_)])

    def fail(self, error: Exception) -> ParamserverError:
        """Roll the push back, so that a retry is treated as new."""
        self.table.rejected += 1
        self._end(())
        if isinstance(error, ShardFull):
            return ShardFull(error.text, refused=f"{self._new_mask:x}")
        if isinstance(error, Rejected | BadMessage):
            return error.copy()
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"push from {self.worker} to table {self.table.name!r} failed: {error}")

    def _end(self, applied: Iterable[Slice]) -> None:
        mask = sum([1 << slice_.index for slice_ in applied])
        self.table.dedup.end(self.worker, self._message.sequence, self._new_mask, mask)
        self._free()


class GradientPush(SequencedPush):
    """A push to which the table's optimizers are applied.

    Args:
        table: The target table.
        message: The request.
        slices: The target slices.
        gradient: The slices' concatenated parts of the gradient; see `Push.ranges`.
        rows: The gradients of each slice's rows, if the table has sparse tables.
    """

    def __init__(
        self,
        table: ShardTable,
        message: Push,
        slices: Sequence[Slice],
        gradient: Floats,
        rows: Sequence[Rows] = (),
    ) -> None:
        sizes = [slice_.size for slice_ in slices]
        self._used: dict[Slice, Ranges] = {}
        if message.ranges is not None:
            self._used = dict(zip(slices, ranges.split(message.ranges, sizes), strict=True))
            sizes = [*map(ranges.count, self._used.values())]
        self._gradients = _divide(gradient, slices, sizes)
        self._rows = dict(zip(slices, rows, strict=False))
        self._row_update: RowUpdate | None = None
        self._changes: list[Change] = []
        super().__init__(table, message, slices)

    def prepare(self) -> Job:
        """Return the job that updates the weights."""
        message = self._message
        ops: list[Op] = []
        if self._rows:
            rows = [(slice_, self._rows[slice_], message.scale) for slice_ in self.new]
            self._row_update, ops = plan_rows(
                self.table,
                rows,
                message.learning_rate,
                may_refuse=True,
                sets_rows=message.sets_rows,
            )
        self._changes = [*map(self._plan_change, self.new)]
        return Job([*ops, *update_ops(self.table, self._changes)])

    def _plan_change(self, slice_: Slice) -> Change:
        """Plan the update of one slice's dense elements, which no other work may precede any more."""
        message = self._message
        gradient = self._gradients[slice_]
        used = self._used.get(slice_)
        if used:
            ranges.require_few_edges(slice_.skips, used)
        if is_idle(self.table, slice_, used):
            out = slice_.weights.array
        else:
            out = self.table.buffers.empty(slice_.size)
            gradient = gradient if used is None else ranges.expand(gradient, used, slice_.size)
        return Change(
            slice_,
            gradient,
            message.scale,
            None,
            out,
            learning_rate=message.learning_rate,
            is_stale=message.workers > 1,
            used=used,
        )

    def _publish(self, *, bounded: bool) -> None:
        if self._row_update is not None:
            self._row_update.apply()
        for change in self._changes:
            change.publish(bounded=bounded)

    def _free(self) -> None:
        self._gradients = {}
        self._changes = []


class DeltaPush(SequencedPush):
    """A push that is added to the weights.

    Args:
        table: The target table.
        message: The request.
        slices: The target slices.
        body: The slices' concatenated deltas, or their payloads if they are compressed. The caller must
            have checked its size.
    """

    def __init__(
        self, table: ShardTable, message: Push, slices: Sequence[Slice], body: Floats
    ) -> None:
        self._codec = codec = table.codec if message.encoded else None
        sizes = [codec.sizes[s.index] // body.itemsize if codec else s.size for s in slices]
        self._bodies = _divide(body, slices, sizes)
        self._additions: dict[Slice, DeltaAddition] = {}
        self._rounds: dict[Slice, Round] = {}  # as they will be after the push
        self._replayed: dict[Slice, tuple[Floats, Checksum]] = {}  # what the backups get instead
        super().__init__(table, message, slices)

    def prepare(self) -> Job:
        """Return the job that adds the delta."""
        self._additions = {slice_: self._plan(slice_) for slice_ in self.new}
        return Job([*self._additions.values(), *[check for _, check in self._replayed.values()]])

    def _plan(self, slice_: Slice) -> DeltaAddition:
        """Plan the addition to one slice, which no other work may precede any more."""
        table = self.table
        message = self._message
        index = slice_.index
        previous = table.dedup.delta_version(self.worker, index)
        divisor, pulled = choose_divisor(
            slice_.n, self._pulled[index], previous, message.length, message.workers
        )
        body = self._bodies[slice_]
        delta = EncodedSlice(self._codec, index, body.view(np.uint8)) if self._codec else body
        out = table.buffers.empty(slice_.size)
        trainable = table.trainable_size(index, slice_.size)
        addition = DeltaAddition(
            slice_.weights.array, delta, divisor, out, trainable, slice_.n == 0
        )
        if pulled is not None:
            addition.added = table.buffers.empty(slice_.size)[:trainable]
            addition.earlier = slice_.rounds[pulled].added if pulled in slice_.rounds else None
            self._rounds[slice_] = Round(pulled, addition.added)
        # A backup keeps no rounds, and so gets the weights after all but a round's first delta.
        is_replayable = self._codec is not None and addition.earlier is None
        if is_replayable and table.replays_updates(slice_):
            self._replayed[slice_] = body.copy(), Checksum((out,))
        return addition

    def _publish(self, *, bounded: bool) -> None:
        for slice_, addition in self._additions.items():
            earlier = slice_.last_update
            slice_.publish(addition.out, bounded=bounded)
            if slice_ in self._rounds:
                slice_.keep_round(self._rounds[slice_])
            if slice_ in self._replayed:
                payload, checksum = self._replayed[slice_]
                update = DeltaUpdates([AppliedDelta(addition.divisor)], checksum.result)
                slice_.last_update = LastUpdate(update, [payload]).after(earlier, slice_.size)

    def _free(self) -> None:
        self._bodies = {}
        self._additions = {}
        self._rounds = {}
        self._replayed = {}


def _divide(body: Floats, slices: Sequence[Slice], sizes: Sequence[int]) -> dict[Slice, Floats]:
    """Return each slice's part of a push's body, given the parts' ``sizes``."""
    parts = {}
    start = 0
    for slice_, size in zip(slices, sizes, strict=True):
        parts[slice_] = body[start : start + size]
        start += size
    return parts

"""SSP and ASP pushes: deduplicate a push, plan its update, and publish the result.

A push is identified by (worker, sequence) and updates the weights on its own. For BSP, see
`paramserver.shard.dense.steps`.

A push is a gradient, which is applied in full, or a *delta*, which a slice divides by the rule of
`paramserver.shard.dense.deltas`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import numpy as np

from paramserver.base import Floats, PeerId
from paramserver.config import Rows
from paramserver.errors import NonFinite, OutOfMemory, ParamserverError, Rejected, ShardFull
from paramserver.shard.dedup import UNSEEN
from paramserver.shard.dense import ranges
from paramserver.shard.dense.deltas import Divisor, Round, choose_divisor
from paramserver.shard.dense.update_ops import Change, delta_change, is_idle, plan_rows, update_ops
from paramserver.shard.jobs import Call, Checksum, Job, Op
from paramserver.shard.messages import Push, Ranges
from paramserver.shard.replication.messages import AppliedDelta, DedupEntry, DeltaUpdates
from paramserver.shard.rows.update import RowUpdate
from paramserver.shard.slice import LastUpdate, Slice
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import is_bounded
from paramserver_kernels.errors import HostOutOfMemory, NotFinite
from paramserver_kernels.optimizer import OptimizerRunner, Update

UNDIVIDED = Divisor(1)
"""The divisor of a gradient."""


def _divisor_of(table: ShardTable, message: Push, slice_: Slice, pulled: int) -> Divisor:
    """Return the divisor of a push that a slice applies now; its worker pulled update ``pulled``."""
    if not message.is_delta:
        return UNDIVIDED
    previous = table.dedup.delta_version(PeerId(message.worker, message.incarnation), slice_.index)
    return choose_divisor(slice_.n, pulled, previous, message.length, message.workers)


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


def replayed_payloads(
    table: ShardTable, message: Push, slices: Sequence[Slice], body: memoryview
) -> dict[Slice, Floats]:
    """Return a copy of each slice's compressed delta, if its backup is to get that and not the weights.

    The caller must have checked the size of the push's ``body``.
    """
    if not (message.is_delta and message.encoded and table.spec.has_compressed_deltas):
        return {}
    assert table.codec is not None
    rest = np.frombuffer(body, np.float32)
    payloads = {}
    for slice_ in slices:
        words = table.codec.sizes[slice_.index] // rest.itemsize
        if table.replays_updates(slice_):
            payloads[slice_] = rest[:words].copy()
        rest = rest[words:]
    return payloads


def apply_directly(
    table: ShardTable, message: Push, slice_: Slice, values: Floats, runner: OptimizerRunner
) -> int | None:
    """Apply a simple push to one slice at once, without the applier's queue.

    This is the fast path for small tables, where planning a job would take longer than the update.

    Returns:
        The push's staleness, or None if nothing was changed and `SequencedPush` must handle the push.
        That is the case for a retry, a round's delta, an update that fails or resets the optimizer
        state, tensors that are or were left out, and a table with non-trainable state, training phases
        or sparse tables.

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
    divisor = _divisor_of(table, message, slice_, message.slices[0].n)
    if divisor.round is not None:
        return None
    try:
        state = slice_.writable_state()
        out = table.buffers.empty(slice_.size)
        # For a stateless optimizer, checking the result costs no more than checking the gradient.
        safe = slice_.bounded and bool(state) and is_bounded(values)
        weights = current.array
        scale = message.scale
        if message.is_delta:  # as in `delta_change`
            scale = -1 / divisor.value
            rate = 1.0
        update = Update(weights, out, state, values, scale, rate, step, safe, momentum)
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


class SequencedPush(Work):
    """Work that applies an SSP or ASP push atomically to the slices that do not have it yet.

    Attributes:
        new: The slices to which the push is new.
        duplicates: The number of slices that already have the push.
        in_flight_mask: Bitmask of the slices still processing an earlier attempt of the push.
        has_job: True if there is something to compute, so the work must be submitted.
        staleness: For each new slice, the updates applied since the worker's pull.
    """

    def __init__(
        self,
        table: ShardTable,
        message: Push,
        slices: Sequence[Slice],
        update: Floats,
        rows: Sequence[Rows] = (),
        *,
        payloads: Mapping[Slice, Floats] | None = None,
    ) -> None:
        """Validate and accept a push. A rejected push changes nothing.

        Args:
            table: The target table.
            message: The request.
            slices: The target slices.
            update: The slices' concatenated parts of the gradient or delta; see `Push.ranges`.
            rows: The gradients of each slice's rows, if the table has sparse tables.
            payloads: The result of `replayed_payloads`.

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
        self._updates: list[Floats] = []
        self._new_mask = 0
        self.duplicates = self.in_flight_mask = start = 0
        self.staleness: list[int] = []
        self._changes: list[Change] = []
        self._divisors: dict[Slice, Divisor] = {}
        self._rounds: dict[Slice, Round] = {}  # as they will be after the push
        self._payloads = dict(payloads or {})
        self._checksums: dict[Slice, Checksum] = {}
        self._rows = dict(zip(slices, rows, strict=False))
        self._row_update: RowUpdate | None = None
        self._used: dict[Slice, Ranges] = {}
        if message.ranges is not None:
            sizes = [slice_.size for slice_ in slices]
            self._used = dict(zip(slices, ranges.split(message.ranges, sizes), strict=True))
        if table.has_steps:
            table.raise_if_versioned()
            raise Rejected(f"table {table.name!r} uses BSP: call push_microbatch() instead")
        sequence = message.sequence
        acknowledged_below = message.acknowledged_below
        seen = table.dedup.check(self.worker, sequence, acknowledged_below)
        for slice_ in slices:
            stop = start + (ranges.count(self._used[slice_]) if self._used else slice_.size)
            bit = 1 << slice_.index
            if seen.applied & bit:
                self.duplicates += 1
            elif seen.in_flight & bit:
                self.in_flight_mask |= bit
            else:
                self.new.append(slice_)
                self._updates.append(update[start:stop])
                self._new_mask |= bit
            start = stop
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

    def prepare(self) -> Job:
        """Return the job that updates the weights."""
        scale = self._message.scale
        rate = self._message.learning_rate
        ops: list[Op] = []
        if self._rows:
            gradients = [(s, self._rows[s], scale) for s in self.new]
            self._row_update, ops = plan_rows(
                self.table, gradients, rate, may_refuse=True, sets_rows=self._message.sets_rows
            )
        self._changes = [*map(self._plan_change, self.new, self._updates, strict=False)]
        for change in self._changes:
            ops += self._plan_round(change)
        ops += update_ops(self.table, self._changes)
        self._checksums = {
            change.slice: Checksum((change.out,))
            for change in self._changes
            if change.slice in self._payloads
        }
        return Job([*ops, *self._checksums.values()])

    def _plan_change(self, slice_: Slice, update: Floats) -> Change:
        """Plan the update of one slice's dense elements, which no other work may precede any more."""
        message = self._message
        used = self._used.get(slice_)
        if used:
            ranges.require_few_edges(slice_.skips, used)
        if is_idle(self.table, slice_, used):
            out = slice_.weights.array
        else:
            out = self.table.buffers.empty(slice_.size)
            update = update if used is None else ranges.expand(update, used, slice_.size)
        self._divisors[slice_] = _divisor_of(
            self.table, message, slice_, self._pulled[slice_.index]
        )
        if message.is_delta:
            return delta_change(slice_, update, self._divisors[slice_].value, out)
        rate = message.learning_rate
        return Change(
            slice_,
            update,
            message.scale,
            None,
            out,
            learning_rate=rate,
            is_stale=message.workers > 1,
            used=used,
        )

    def _plan_round(self, change: Change) -> list[Op]:
        """Return the operations that make a task's delta a part of its round's mean."""
        slice_ = change.slice
        divisor, pulled = self._divisors[slice_]
        if pulled is None:
            return []
        added = self.table.buffers.empty(slice_.size)[: self.table.trainable_size(slice_)]
        self._rounds[slice_] = Round(pulled, added)
        if (earlier := slice_.rounds.get(pulled)) is None:
            earlier = Round(pulled, np.broadcast_to(np.float32(0), added.shape))
        else:
            self._payloads.pop(slice_, None)  # a backup lacks the round, and so gets the weights
        delta = change.gradient
        change.gradient = self.table.buffers.empty(slice_.size)
        return [Call(partial(earlier.join, delta, divisor, change.gradient, added))]

    def _publish(self, change: Change, *, bounded: bool) -> None:
        """Publish a slice's new weights, and keep the compressed delta if a backup will replay it."""
        slice_ = change.slice
        earlier = slice_.last_update
        change.publish(bounded=bounded)
        if slice_ in self._rounds:
            slice_.keep_round(self._rounds[slice_])
        if slice_ in self._payloads:
            applied = AppliedDelta(self._divisors[slice_].value)
            update = DeltaUpdates([applied], self._checksums[slice_].result)
            last = LastUpdate(update, [self._payloads[slice_]])
            slice_.last_update = last.after(earlier, slice_.size)

    def finish(self, job: Job) -> None:
        """Publish the new weights, and record the push as applied along with its staleness."""
        table = self.table
        if not self._message.sets_rows:  # only a gradient can be stale
            self.staleness = [max(slice_.n - self._pulled[slice_.index], 0) for slice_ in self.new]
        for staleness in self.staleness:
            table.staleness.add(staleness)
        table.applied += 1
        if self._row_update is not None:
            self._row_update.apply()
        for change in self._changes:
            self._publish(change, bounded=job.bounded)
        _log_push(table, self._message, self._divisors)
        self._end([slice_ for slice_ in self.new if table.holds(slice_)])

    def fail(self, error: Exception) -> ParamserverError:
        """Roll the push back, so that a retry is treated as new."""
        self.table.rejected += 1
        self._end(())
        if isinstance(error, ShardFull):
            return ShardFull(error.text, refused=f"{self._new_mask:x}")
        if isinstance(error, Rejected):
            return super().fail(error)
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"push from {self.worker} to table {self.table.name!r} failed: {error}")

    def _end(self, applied: Iterable[Slice]) -> None:
        mask = sum(1 << slice_.index for slice_ in applied)
        self.table.dedup.end(self.worker, self._message.sequence, self._new_mask, mask)
        # the reply may wait long for the commit
        self._updates = []
        self._changes = []
        self._rounds = {}
        self._payloads = {}
        self._checksums = {}

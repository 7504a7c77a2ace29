"""Push handling: deduplicate a push, plan its computation, and publish the result.

In SSP and ASP a push is identified by (worker, sequence) and updates the weights on its own. In BSP
it is identified by (step, microbatch); a step's microbatches are summed, and the last one to arrive
triggers the update.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import cast

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.errors import BadMessage, NonFinite, OutOfMemory, ParamserverError, Rejected
from paramserver.shard.dedup import PushState
from paramserver.shard.jobs import Job, Op, Sum
from paramserver.shard.slice import Slice, SliceSnapshot
from paramserver.shard.table import ShardTable, Work, record_vectors
from paramserver.shard.update_ops import Change, update_ops
from paramserver.wire.messages.replication import DedupEntry
from paramserver.wire.messages.shard import Push, PushMicrobatch
from paramserver_kernels.errors import NotFinite


class PushWork(Work):
    """A push to several slices of a table, applied atomically to those that have not seen it.

    Attributes:
        new: (slice, gradient range) for each slice to which the push is new.
        duplicates: The number of slices that already have the push.
        in_flight_mask: Bitmask of the slices still processing an earlier attempt of the push.
        has_job: True if there is something to compute, so the work must be submitted.
        staleness: For each new slice, the updates applied since the worker's pull. Empty in BSP.
    """

    def __init__(
        self,
        table: ShardTable,
        message: Push | PushMicrobatch,
        slices: Sequence[Slice],
        gradient: Floats,
        norm: float | None = None,
    ) -> None:
        """Validate and accept a push. A rejected push changes nothing.

        Args:
            table: The target table.
            message: The request.
            slices: The target slices.
            gradient: The slices' concatenated gradient ranges.
            norm: The gradient's Euclidean norm, which proves it finite; None if not measured.

        Raises:
            BadMessage: The microbatch index is out of range, or a step to average has no examples.
            Evicted: The worker was evicted.
            OutOfMemory: The microbatch could not be stored.
            Rejected: The table is stopped or uses another consistency model, or a slice is
                uninitialized or has not reached the step.
            StaleSequence: See `paramserver.shard.dedup.DedupLog.check`.
        """
        super().__init__(table, slices)
        self.worker = PeerId(message.worker, message.incarnation)
        self._message = message
        self._norm = norm
        self.new: list[tuple[Slice, Floats]] = []
        self._new_mask = 0
        self.duplicates = self.in_flight_mask = start = 0
        self.staleness: list[int] = []
        self._changes: list[Change] = []
        self._snapshots: list[tuple[Slice, SliceSnapshot]] = []
        seen = self._check(slices)
        for slice_ in slices:
            stop, bit = start + slice_.size, 1 << slice_.index
            if seen.applied & bit:
                self.duplicates += 1
            elif seen.in_flight & bit:
                self.in_flight_mask |= bit
            else:
                self.new.append((slice_, gradient[start:stop]))
                self._new_mask |= bit
            start = stop
        self.has_job = bool(self.new) and self._accept()
        table.duplicates += not self.new and not self.in_flight_mask

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.worker}, new to {len(self.new)} slices>"

    @abstractmethod
    def _check(self, slices: Sequence[Slice]) -> PushState:
        """Validate the push and return which slices have already seen it."""

    @abstractmethod
    def _accept(self) -> bool:
        """Record the push at the new slices; return True if there is something to compute."""

    @abstractmethod
    def _plan(self) -> tuple[list[Sum], list[Change]]:
        """Return the microbatch sums to compute and the weight changes that follow them."""

    def prepare(self) -> Job:
        """Return the job that sums microbatches, updates the weights and takes requested snapshots."""
        sums, self._changes = self._plan()
        ops: list[Op] = [*sums, *update_ops(self.table, self._changes)]
        for change in self._changes:
            snapshot = change.slice.requested_snapshot()
            if snapshot is not None:
                self._snapshots.append((change.slice, snapshot))
                ops += change.slice.snapshot_ops(snapshot, change.out)
        self.wakes_waiters = bool(self._changes)
        return Job(ops)

    def finish(self, job: Job) -> None:
        """Publish the new weights of all slices atomically, and append the change for replication."""
        for change in self._changes:
            change.slice.publish(change.out, bounded=job.bounded)
        for slice_, snapshot in self._snapshots:
            snapshot.n, snapshot.done = slice_.n, True
        if self.table.replication is not None:
            self.table.replication.record([c.slice for c in self._changes], self._dedup_entry())

    def _dedup_entry(self) -> DedupEntry | None:
        """Return the entry by which backups recognize retries of this push, if they need one."""
        return None


class SequencedPush(PushWork):
    """An SSP or ASP push, deduplicated by (worker, sequence) in the table's `DedupLog`."""

    _message: Push

    def original_finished(self) -> bool:
        """Return True once the earlier attempt that this retry duplicates is no longer in flight."""
        in_flight = self.table.dedup.in_flight(self.worker, self._message.sequence)
        return not in_flight & self.in_flight_mask

    def _check(self, slices: Sequence[Slice]) -> PushState:
        push, table = self._message, self.table
        if table.has_steps:
            raise Rejected(f"table {table.name!r} uses BSP: call push_microbatch() instead")
        return table.dedup.check(
            self.worker, push.sequence, push.acknowledged_below, first=push.first
        )

    def _accept(self) -> bool:
        push = self._message
        self.table.dedup.begin(self.worker, push.sequence, push.acknowledged_below, self._new_mask)
        return True

    def _plan(self) -> tuple[list[Sum], list[Change]]:
        outputs = self.table.buffers.acquire([slice_.size for slice_, _ in self.new])
        return [], [
            Change(slice_, gradient, self._message.scale, self._norm, out)
            for (slice_, gradient), out in zip(self.new, outputs, strict=True)
        ]

    def finish(self, job: Job) -> None:
        """Publish the new weights, and record the push as applied along with its staleness."""
        table = self.table
        pulled = {ref.slice: ref.n for ref in self._message.slices}
        self.staleness = [max(slice_.n - pulled[slice_.index], 0) for slice_, _ in self.new]
        for staleness in self.staleness:
            table.staleness.add(staleness)
        table.applied += 1
        super().finish(job)
        self._end([slice_ for slice_, _ in self.new if table.slices.get(slice_.index) is slice_])

    def _dedup_entry(self) -> DedupEntry:
        push = self._message
        return DedupEntry(*self.worker, push.sequence, push.acknowledged_below)

    def fail(self, error: Exception) -> ParamserverError:
        """Roll the push back, so that a retry is treated as new."""
        for change in self._changes:
            self.table.buffers.release(change.out)
        self.table.rejected += 1
        self._end(())
        if isinstance(error, Rejected):
            return super().fail(error)
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"push from {self.worker} to table {self.table.name!r} failed: {error}")

    def _end(self, applied: Iterable[Slice]) -> None:
        sequence = self._message.sequence
        self.table.dedup.end(self.worker, sequence, self._new_mask, _bitmask(applied))


class MicrobatchPush(PushWork):
    """A BSP microbatch, deduplicated by (step, microbatch).

    The first arrival counts; later ones, and microbatches of closed steps, are duplicates. The
    worker does not resend an accepted microbatch, so the work is retried if memory runs out.
    """

    retry_on_oom = True
    _message: PushMicrobatch

    def _check(self, slices: Sequence[Slice]) -> PushState:
        push, table = self._message, self.table
        table.dedup.raise_if_evicted(self.worker)
        if not table.has_steps:
            raise Rejected(
                f"table {table.name!r} uses {table.spec.consistency.upper()}: call push() instead "
                "of push_microbatch()"
            )
        if push.microbatch >= table.spec.microbatches:
            raise BadMessage(
                f"microbatch {push.microbatch} is out of range: a step has {table.spec.microbatches}"
            )
        for slice_ in slices:
            if push.step > slice_.step:
                raise Rejected(
                    f"cannot push step {push.step} to slice {slice_.name}, which is at step "
                    f"{slice_.step}"
                )
        return PushState(
            applied=_bitmask(
                slice_
                for slice_ in slices
                if push.step < slice_.closed_steps or slice_.microbatches.contains(push.microbatch)
            )
        )

    def _accept(self) -> bool:
        push, table = self._message, self.table
        prepared = [
            (slice_, slice_.microbatches.prepare(push.microbatch, values, push.examples))
            for slice_, values in self.new
        ]
        closing = [slice_ for slice_, item in prepared if slice_.microbatches.completes(item)]
        if table.spec.combine == "mean" and not all(
            slice_.microbatches.examples + push.examples for slice_ in closing
        ):
            raise BadMessage(f"cannot average a step of table {table.name!r}: it has no examples")
        for slice_ in closing:
            slice_.free_previous()
        has_solver = table.spec.combine == "solver"
        outputs = table.buffers.acquire(slice_.size for slice_ in closing) if not has_solver else ()
        # All allocations succeeded, so nothing below can fail.
        self._closing = [*zip(closing, outputs, strict=True)] if not has_solver else []
        self._solver_slices = closing if has_solver else []
        self._sums = [item for _, item in prepared if isinstance(item, Sum)]
        for slice_, item in prepared:
            slice_.microbatches.add(push.microbatch, item, push.examples, self._norm or 0.0)
        table.applied += 1
        return bool(self._sums)

    def _plan(self) -> tuple[list[Sum], list[Change]]:
        changes = []
        for slice_, out in self._closing:
            microbatches = slice_.microbatches
            assert microbatches.total is not None
            scale = 1 / max(microbatches.examples, 1)
            changes.append(Change(slice_, microbatches.total, scale, microbatches.norm, out))
        return self._sums, changes

    def finish(self, job: Job) -> None:
        """Publish the new weights or, for a solver's table, store the step's summed gradient."""
        super().finish(job)
        for slice_ in self._solver_slices:
            slice_.vectors.set_gradient(slice_.step, cast(Floats, slice_.microbatches.total))
            record_vectors(self.table, slice_)
        self.wakes_waiters |= bool(self._solver_slices)

    def fail(self, error: Exception) -> ParamserverError:
        """Stop the table if the step overflowed, because summed microbatches cannot be rolled back."""
        if isinstance(error, NotFinite):
            error = self.table.stopped = NonFinite(
                f"step {self._message.step} of table {self.table.name!r} overflowed although each "
                "microbatch was finite: lower the learning rate"
            )
        return super().fail(error)


def _bitmask(slices: Iterable[Slice]) -> int:
    """Return a bitmask in which the bit of each slice's index is set."""
    bits = 0
    for slice_ in slices:
        bits |= 1 << slice_.index
    return bits

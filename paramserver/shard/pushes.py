"""Pushes: to which slices one is new, what is computed of it, and what is published.

A push has an identity, by which its repeats are known: (worker, sequence) in ssp and asp, (step, microbatch)
in bsp. A push of ssp or asp changes the weights on its own. In bsp the microbatches of a step are summed, and
the last one to arrive brings the change.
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
    """A push to slices of a table: all that it is new to take it, or none.

    ``new`` pairs each of these slices with what was pushed for it. ``duplicates`` counts the slices that
    took the push before. ``joined`` has those that have it in work, as bits. ``due`` is True if there
    is something to compute. ``staleness`` counts, for each new slice, the updates between the version
    that was pulled and this push; bsp has none.
    """

    def __init__(
        self,
        table: ShardTable,
        message: Push | PushMicrobatch,
        slices: Sequence[Slice],
        gradient: Floats,
        norm: float | None = None,
    ) -> None:
        """Take a push to ``slices``, whose ranges ``gradient`` holds one after another.

        ``norm`` is its Euclidean norm, which proves it finite; None if that was not measured.
        Nothing is changed if it is refused.

        Raises:
            BadMessage: there is no such microbatch, or no example in the whole step.
            Evicted: the worker was dropped.
            OutOfMemory: there is none for the microbatch.
            Refused: the table takes no updates, or none of this kind; a slice has no weights, or has
                not reached the step.
            StaleSequence: see `paramserver.shard.dedup.DedupLog.check`.
        """
        super().__init__(table, slices)
        self.worker = PeerId(message.worker, message.incarnation)
        self._message = message
        self._norm = norm
        self.new: list[tuple[Slice, Floats]] = []
        self._new_mask = 0
        self.duplicates = self.joined = start = 0
        self.staleness: list[int] = []
        self._changes: list[Change] = []
        self._snapshots: list[tuple[Slice, SliceSnapshot]] = []
        seen = self._check(slices)
        for slice_ in slices:
            stop, bit = start + slice_.size, 1 << slice_.index
            if seen.applied & bit:
                self.duplicates += 1
            elif seen.in_flight & bit:
                self.joined |= bit
            else:
                self.new.append((slice_, gradient[start:stop]))
                self._new_mask |= bit
            start = stop
        self.due = bool(self.new) and self._accept()
        table.duplicates += not self.new and not self.joined

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.worker}, new to {len(self.new)} slices>"

    @abstractmethod
    def _check(self, slices: Sequence[Slice]) -> PushState:
        """Return which slices have seen the push, or refuse it."""

    @abstractmethod
    def _accept(self) -> bool:
        """Note that the new slices have the push; return True if there is something to compute."""

    @abstractmethod
    def _plan(self) -> tuple[list[Sum], list[Change]]:
        """Return the sums to make, and the changes that follow."""

    def prepare(self) -> Job:
        """Return the job that sums microbatches, and makes the next versions and the copies due with them."""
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
        """Publish the next version of all slices at once."""
        for change in self._changes:
            change.slice.publish(change.out, bounded=job.bounded)
        for slice_, snapshot in self._snapshots:
            snapshot.n, snapshot.done = slice_.n, True
        if self.table.replication is not None:
            self.table.replication.record(
                [change.slice for change in self._changes], self._dedup_entry()
            )

    def _dedup_entry(self) -> DedupEntry | None:
        """Return what other members' ledgers have to know of the push."""
        return None


class SequencedPush(PushWork):
    """A push of ssp or asp, named by (worker, sequence); the table's ledger knows its repeats."""

    _message: Push

    def has_ended(self) -> bool:
        """Return True if the push is no longer in work at the slices that had it in work."""
        in_flight = self.table.dedup.in_flight(self.worker, self._message.sequence)
        return not in_flight & self.joined

    def _check(self, slices: Sequence[Slice]) -> PushState:
        push, table = self._message, self.table
        if table.has_steps:
            raise Rejected(
                f"table {table.name!r} is updated in steps (bsp): push it a microbatch of one, by "
                "push_microbatch()"
            )
        return table.dedup.check(
            self.worker, push.sequence, push.acknowledged_below, first=push.first
        )

    def _accept(self) -> bool:
        push = self._message
        self.table.dedup.begin(self.worker, push.sequence, push.acknowledged_below, self._new_mask)
        return True

    def _plan(self) -> tuple[list[Sum], list[Change]]:
        outputs = self.table.pool.acquire([slice_.size for slice_, _ in self.new])
        return [], [
            Change(slice_, gradient, self._message.scale, self._norm, out)
            for (slice_, gradient), out in zip(self.new, outputs, strict=True)
        ]

    def finish(self, job: Job) -> None:
        """Publish the next versions, and note which slices have applied the push."""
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
        """Take the push back: a retry is new again."""
        for change in self._changes:
            self.table.pool.release(change.out)
        self.table.rejected += 1
        self._end(())
        if isinstance(error, Rejected):
            return super().fail(error)
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"the push of {self.worker} to table {self.table.name!r}: {error}")

    def _end(self, applied: Iterable[Slice]) -> None:
        sequence = self._message.sequence
        self.table.dedup.end(self.worker, sequence, self._new_mask, _bitmask(applied))


class MicrobatchPush(PushWork):
    """A microbatch of a step of bsp, named by (step, microbatch).

    The first copy of a microbatch counts. A microbatch of a step that is closed is a repeat. The worker is told
    that the shard holds the microbatch, and does not bring it again, so the work is patient.
    """

    retry_on_oom = True
    _message: PushMicrobatch

    def _check(self, slices: Sequence[Slice]) -> PushState:
        push, table = self._message, self.table
        table.dedup.raise_if_evicted(self.worker)
        if not table.has_steps:
            raise Rejected(
                f"table {table.name!r} takes whole updates ({table.spec.consistency}), not microbatches of "
                "a step: push them by push()"
            )
        if push.microbatch >= table.spec.microbatches:
            raise BadMessage(
                f"microbatch {push.microbatch} of a step that has {table.spec.microbatches}"
            )
        for slice_ in slices:
            if push.step > slice_.step:
                raise Rejected(
                    f"a push for step {push.step} to slice {slice_.name} which is at {slice_.step}"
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
            raise BadMessage(
                f"the microbatches of a step of table {table.name!r} have no example: no mean"
            )
        for slice_ in closing:
            slice_.free_previous()
        has_solver = table.spec.combine == "solver"
        outputs = table.pool.acquire(slice_.size for slice_ in closing) if not has_solver else ()
        # All memory is there: from here on nothing can fail.
        self._closing = [*zip(closing, outputs, strict=True)] if not has_solver else []
        self._solved = closing if has_solver else []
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
            changes.append(
                Change(
                    slice_,
                    microbatches.total,
                    1 / max(microbatches.examples, 1),
                    microbatches.norm,
                    out,
                )
            )
        return self._sums, changes

    def finish(self, job: Job) -> None:
        """Publish the next version; a solver makes it, from the gradient that it gets here."""
        super().finish(job)
        for slice_ in self._solved:
            slice_.vectors.set_gradient(slice_.step, cast(Floats, slice_.microbatches.total))
            record_vectors(self.table, slice_)
        self.wakes_waiters |= bool(self._solved)

    def fail(self, error: Exception) -> ParamserverError:
        """Stop the table if the step has overflowed: its microbatches cannot be taken back."""
        if isinstance(error, NotFinite):
            error = self.table.stopped = NonFinite(
                f"step {self._message.step} of table {self.table.name!r} has overflowed, though each "
                "of its microbatches was finite: lower the learning rate"
            )
        return super().fail(error)


def _bitmask(slices: Iterable[Slice]) -> int:
    """Return slices as bits, as the ledger has them."""
    bits = 0
    for slice_ in slices:
        bits |= 1 << slice_.index
    return bits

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
from paramserver.shard.jobs import Job, Step, Sum
from paramserver.shard.ledger import Seen
from paramserver.shard.optimizing import Change, steps_of
from paramserver.shard.slice import Slice, SliceCopy
from paramserver.shard.table import ShardTable, Work, record_vectors
from paramserver.wire.messages.replication import LedgerEntry
from paramserver.wire.messages.shard import Push, PushMicrobatch
from paramserver_kernels.errors import NotFinite


class PushWork(Work):
    """A push to slices of a table: all that it is new to take it, or none.

    ``new`` pairs each of these slices with what was pushed for it. ``repeats`` counts the slices that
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
            StaleSequence: see `paramserver.shard.ledger.Ledger.judge`.
        """
        super().__init__(table, slices)
        self.worker = PeerId(message.worker, message.incarnation)
        self._message = message
        self._norm = norm
        self.new: list[tuple[Slice, Floats]] = []
        self._new_bits = 0
        self.repeats = self.joined = start = 0
        self.staleness: list[int] = []
        self._changes: list[Change] = []
        self._copies: list[tuple[Slice, SliceCopy]] = []
        seen = self._judge(slices)
        for held in slices:
            stop, bit = start + held.size, 1 << held.index
            if seen.applied & bit:
                self.repeats += 1
            elif seen.in_work & bit:
                self.joined |= bit
            else:
                self.new.append((held, gradient[start:stop]))
                self._new_bits |= bit
            start = stop
        self.due = bool(self.new) and self._take()
        table.repeated += not self.new and not self.joined

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.worker}, new to {len(self.new)} slices>"

    @abstractmethod
    def _judge(self, slices: Sequence[Slice]) -> Seen:
        """Return which slices have seen the push, or refuse it."""

    @abstractmethod
    def _take(self) -> bool:
        """Note that the new slices have the push; return True if there is something to compute."""

    @abstractmethod
    def _plan(self) -> tuple[list[Sum], list[Change]]:
        """Return the sums to make, and the changes that follow."""

    def begin(self) -> Job:
        """Return the job that sums microbatches, and makes the next versions and the copies due with them."""
        sums, self._changes = self._plan()
        steps: list[Step] = [*sums, *steps_of(self.table, self._changes)]
        for change in self._changes:
            copy = change.slice.requested_copy()
            if copy is not None:
                self._copies.append((change.slice, copy))
                steps += change.slice.copy_to(copy, change.out)
        self.notable = bool(self._changes)
        return Job(steps)

    def finish(self, job: Job) -> None:
        """Publish the next version of all slices at once."""
        for change in self._changes:
            change.slice.publish(change.out, bounded=job.bounded)
        for held, copy in self._copies:
            copy.n, copy.done = held.n, True
        if self.table.chains is not None:
            self.table.chains.record([change.slice for change in self._changes], self._entry())

    def _entry(self) -> LedgerEntry | None:
        """Return what other members' ledgers have to know of the push."""
        return None


class SequencedPush(PushWork):
    """A push of ssp or asp, named by (worker, sequence); the table's ledger knows its repeats."""

    _message: Push

    def has_ended(self) -> bool:
        """Return True if the push is no longer in work at the slices that had it in work."""
        in_work = self.table.ledger.in_work(self.worker, self._message.sequence)
        return not in_work & self.joined

    def _judge(self, slices: Sequence[Slice]) -> Seen:
        push, table = self._message, self.table
        if table.has_steps:
            raise Rejected(
                f"table {table.name!r} is updated in steps (bsp): push it a microbatch of one, by "
                "push_microbatch()"
            )
        return table.ledger.judge(
            self.worker, push.sequence, push.acknowledged_below, first=push.first
        )

    def _take(self) -> bool:
        push = self._message
        self.table.ledger.begin(self.worker, push.sequence, push.acknowledged_below, self._new_bits)
        return True

    def _plan(self) -> tuple[list[Sum], list[Change]]:
        made = self.table.spares.take([held.size for held, _ in self.new])
        return [], [
            Change(held, gradient, self._message.scale, self._norm, out)
            for (held, gradient), out in zip(self.new, made, strict=True)
        ]

    def finish(self, job: Job) -> None:
        """Publish the next versions, and note which slices have applied the push."""
        table = self.table
        pulled = {one.slice: one.n for one in self._message.slices}
        self.staleness = [max(held.n - pulled[held.index], 0) for held, _ in self.new]
        for staleness in self.staleness:
            table.staleness.add(staleness)
        table.applied += 1
        super().finish(job)
        self._end([held for held, _ in self.new if table.slices.get(held.index) is held])

    def _entry(self) -> LedgerEntry:
        push = self._message
        return LedgerEntry(*self.worker, push.sequence, push.acknowledged_below)

    def fail(self, error: Exception) -> ParamserverError:
        """Take the push back: a retry is new again."""
        for change in self._changes:
            self.table.spares.give(change.out)
        self.table.refused += 1
        self._end(())
        if isinstance(error, Rejected):
            return super().fail(error)
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"the push of {self.worker} to table {self.table.name!r}: {error}")

    def _end(self, applied: Iterable[Slice]) -> None:
        sequence = self._message.sequence
        self.table.ledger.end(self.worker, sequence, self._new_bits, _bits_of(applied))


class MicrobatchPush(PushWork):
    """A microbatch of a step of bsp, named by (step, microbatch).

    The first copy of a microbatch counts. A microbatch of a step that is closed is a repeat. The worker is told
    that the shard holds the microbatch, and does not bring it again, so the work is patient.
    """

    patient = True
    _message: PushMicrobatch

    def _judge(self, slices: Sequence[Slice]) -> Seen:
        push, table = self._message, self.table
        table.ledger.refuse_evicted(self.worker)
        if not table.has_steps:
            raise Rejected(
                f"table {table.name!r} takes whole updates ({table.spec.consistency}), not microbatches of "
                "a step: push them by push()"
            )
        if push.microbatch >= table.spec.microbatches:
            raise BadMessage(
                f"microbatch {push.microbatch} of a step that has {table.spec.microbatches}"
            )
        for held in slices:
            if push.step > held.step:
                raise Rejected(
                    f"a push for step {push.step} to slice {held.name} which is at {held.step}"
                )
        return Seen(
            applied=_bits_of(
                held
                for held in slices
                if push.step < held.closed or held.microbatches.holds(push.microbatch)
            )
        )

    def _take(self) -> bool:
        push, table = self._message, self.table
        prepared = [
            (held, held.microbatches.prepare(push.microbatch, values, push.examples))
            for held, values in self.new
        ]
        closing = [held for held, one in prepared if held.microbatches.completes(one)]
        if table.spec.combine == "mean" and not all(
            held.microbatches.examples + push.examples for held in closing
        ):
            raise BadMessage(
                f"the microbatches of a step of table {table.name!r} have no example: no mean"
            )
        for held in closing:
            held.free_previous()
        solves = table.spec.combine == "solver"
        made = table.spares.take(held.size for held in closing) if not solves else ()
        # All memory is there: from here on nothing can fail.
        self._closing = [*zip(closing, made, strict=True)] if not solves else []
        self._solved = closing if solves else []
        self._sums = [one for _, one in prepared if isinstance(one, Sum)]
        for held, one in prepared:
            held.microbatches.take(push.microbatch, one, push.examples, self._norm or 0.0)
        table.applied += 1
        return bool(self._sums)

    def _plan(self) -> tuple[list[Sum], list[Change]]:
        changes = []
        for held, out in self._closing:
            microbatches = held.microbatches
            assert microbatches.total is not None
            changes.append(
                Change(
                    held,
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
        for held in self._solved:
            held.vectors.take_gradient(held.step, cast(Floats, held.microbatches.total))
            record_vectors(self.table, held)
        self.notable |= bool(self._solved)

    def fail(self, error: Exception) -> ParamserverError:
        """Stop the table if the step has overflowed: its microbatches cannot be taken back."""
        if isinstance(error, NotFinite):
            error = self.table.stopped = NonFinite(
                f"step {self._message.step} of table {self.table.name!r} has overflowed, though each "
                "of its microbatches was finite: lower the learning rate"
            )
        return super().fail(error)


def _bits_of(slices: Iterable[Slice]) -> int:
    """Return slices as bits, as the ledger has them."""
    bits = 0
    for held in slices:
        bits |= 1 << held.index
    return bits

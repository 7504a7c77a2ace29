"""Training in ssp and asp: leases of an epoch's permutation.

A lease is a range of positions, lent to one incarnation of a worker. Progress renews it, and only
the eviction of the incarnation takes it back. What is left of it is lent again once every primary
refuses the incarnation, so each position is done once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.staleness import StalenessBound
from paramserver.scheduler.state import Epoch, Lease, MetricSums, Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.scheduler.workers import Workers
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.scheduler import TrainRange

MAX_LEASE_PUSHES = 32
TARGET_LEASE_SECONDS = 1.0
"""A lease has so many pushes at most, and takes about so long: others wait for it."""


class Leases:
    """What is lent of a run's epochs, what came back undone, and the numbers of all leases.

    ``bound`` knows the steps of the workers that have a lease of an epoch.
    """

    def __init__(self, spec: RunSpec, workers: Workers, statistics: Statistics) -> None:
        self._examples, self._epochs_wanted = spec.examples, spec.epochs
        self._validates = spec.validation_examples > 0
        self._in_asp = spec.table.consistency == "asp"
        self._workers = workers
        self._statistics = statistics
        self.bound = StalenessBound(spec.staleness)
        self._granted = 0
        self._epochs: dict[int, Epoch] = {}
        self._next = 0
        self._returned: deque[tuple[int, Span]] = deque()
        self._withheld: dict[PeerId, tuple[Lease, int]] = {}

    def __repr__(self) -> str:
        return f"<Leases: epoch {self._next}, {len(self._returned)} ranges came back>"

    def grant(self, epoch: int, span: Span, *, evaluate: bool = False) -> Lease:
        """Make a lease with a number of its own."""
        self._granted += 1
        return Lease(self._granted, epoch, span, span.start, evaluate)

    def work_for(self, worker: Worker, stride: int, *, lend: bool) -> TrainRange | None:
        """Return what is left of a worker's lease, or of a new one if ``lend`` allows it."""
        lease = worker.lease
        if lease is None or lease.evaluate:  # an evaluation that others did, and that is over
            found = self._next_range(worker, stride) if lend else None
            if found is None:
                return None
            lease = worker.lease = self.grant(*found)
            min_step = self.bound.min_step
            if min_step is not None and min_step > worker.step:
                worker.step = min_step
            self.bound.enter(worker.step)
        return TrainRange(
            lease.number, lease.epoch, lease.done, lease.span.stop, stride, worker.step
        )

    def _next_range(self, worker: Worker, stride: int) -> tuple[int, Span] | None:
        """Return (epoch, range) for a worker, None if there is none now.

        What came back goes out first. A range is a worker's share of the epoch, in whole strides: one
        until its pace is known. A run that validates lends nothing of an epoch before the epochs before
        it are done, because validation uses the weights at the end of an epoch. Nor does a run in which
        another layer learns from then on.
        """
        if self._returned:
            return self._returned.popleft()
        ahead = self._statistics.epochs_done < self._next and (
            self._validates or self._statistics.starts_new_stage(self._next)
        )
        if self._next >= self._epochs_wanted or ahead:
            return None
        current = self._epochs.get(self._next)
        if current is None:
            current = self._epochs[self._next] = Epoch(self._next)
        share = self._examples // (8 * len(self._workers.active) * stride)
        soon = int(TARGET_LEASE_SECONDS / worker.push_seconds) if worker.push_seconds else 1
        start, pushes = current.lent, max(min(share, soon, MAX_LEASE_PUSHES), 1)
        current.lent = min(start + pushes * stride, self._examples)
        if current.lent == self._examples:
            self._next += 1  # before it can be done, and forgotten: each epoch is lent once
        return current.number, Span(start, current.lent)

    def record(
        self, worker: Worker, number: int, reached: int, sums: MetricSums, now: float
    ) -> Lease | None:
        """Record how far a worker has come in its lease; None if the report is a repeat.

        Raises:
            BadMessage: the progress does not fit the lease.
        """
        lease, statistics = worker.lease, self._statistics
        if lease is None or lease.number != number or reached <= lease.done:
            return None
        if reached > lease.span.stop or reached - lease.done != sums.examples:
            raise BadMessage(f"progress to {reached} does not fit the lease {lease}")
        lease.done = reached
        worker.pushes += 1
        self.bound.advance(worker.step)
        worker.step += 1
        worker.examples += sums.examples
        statistics.count_step(sums, sums.examples, now)
        if self._in_asp:
            statistics.staleness.add(worker.step - (self.bound.min_step or 0))
        self._epochs[lease.epoch].sums.add(sums)
        while self._epochs:  # in their order: a slow worker may keep an earlier one open
            first = self._epochs[min(self._epochs)]
            if first.sums.examples < self._examples:
                break
            del self._epochs[first.number]
            statistics.count_epoch(first.sums, self._workers.journal, now)
        return lease

    def end(self, worker: Worker) -> None:
        """End a worker's lease, if it has one; what is left of an epoch is lent again."""
        lease, worker.lease = worker.lease, None
        if lease is not None and not lease.evaluate:
            self.bound.leave(worker.step)
            self.give_back(lease)

    def give_back(self, lease: Lease) -> None:
        """Take back what is left of a lease."""
        if lease.done < lease.span.stop:
            self._returned.append((lease.epoch, Span(lease.done, lease.span.stop)))

    def admit(self, step: int) -> int:
        """Count that a worker pulls for ``step``; return the least active step."""
        min_step = self.bound.min_step
        self._statistics.staleness.add(max(step - min_step, 0) if min_step is not None else 0)
        return min_step if min_step is not None else step

    # Leases of workers that were dropped

    def withhold(self, worker: Worker) -> None:
        """Keep a dropped worker's lease until every primary refuses its incarnation."""
        lease, worker.lease = worker.lease, None
        if lease is not None:
            self._withheld[worker.id] = (lease, worker.pushes)
            if not lease.evaluate:
                self.bound.leave(worker.step)

    @property
    def withheld(self) -> list[PeerId]:
        """The dropped workers whose leases are kept."""
        return list(self._withheld)

    def pop_withheld(self, who: PeerId) -> tuple[Lease, int] | None:
        """Return the kept lease of a dropped worker with the number of its recorded pushes."""
        return self._withheld.pop(who, None)

    # Snapshots

    def snapshot(self) -> dict[str, object]:
        """Return the progress as JSON-able values, for `restore`; what is lent counts as undone."""
        lent = [worker.lease for worker in self._workers.active.values()]
        lent += [lease for lease, _ in self._withheld.values()]
        undone = [(epoch, span.start, span.stop) for epoch, span in self._returned]
        undone += [
            (lease.epoch, lease.done, lease.span.stop)
            for lease in lent
            if lease is not None and not lease.evaluate and lease.done < lease.span.stop
        ]
        epochs = [(one.number, one.lent, one.sums.save()) for one in self._epochs.values()]
        return {"next": self._next, "undone": sorted(undone), "epochs": epochs}

    def restore(self, values: Mapping[str, Any]) -> None:
        """Take over the progress that `snapshot` returned."""
        self._epochs = {
            number: Epoch(number, lent, MetricSums(*sums))
            for number, lent, sums in values["epochs"]
        }
        self._next = values["next"]
        self._returned = deque(
            (epoch, Span(start, stop)) for epoch, start, stop in values["undone"]
        )

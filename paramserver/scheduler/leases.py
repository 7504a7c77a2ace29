"""SSP and ASP training: leases on ranges of an epoch's permutation.

A lease belongs to one incarnation of a worker. Progress renews it, and only eviction revokes it.
The unfinished part is reassigned once every primary has fenced off that incarnation, so each
example is counted exactly once.

A disabled worker needs no fencing: its lease ends with its next report of a push, and it pushes
again only after the reply to that report.

A worker computes one minibatch ahead of its pushes. To do so across the end of a lease, it reserves
the next one. In DiLoCo it reserves many, because it reports examples only a round after training them.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from paramserver.base.histogram import Count
from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.messages import LeasedRange, SyncProgress, TrainRange
from paramserver.scheduler.serialization import Peer, Spec
from paramserver.scheduler.staleness import StalenessBound
from paramserver.scheduler.state import Lease, MetricSums, Worker
from paramserver.scheduler.statistics import Statistics

MAX_LEASE_PUSHES = 32
MAX_RESERVED = 1024
TARGET_LEASE_SECONDS = 1.0
"""Intended duration of a lease. Leases are short because other workers may have to wait for one."""


@dataclass(slots=True)
class Epoch:
    """An SSP or ASP epoch in progress.

    Attributes:
        assigned: Positions below this one have been leased at least once.
        sums: Metrics of the examples that are done.
    """

    assigned: Count = 0
    sums: MetricSums = field(default_factory=MetricSums)


@dataclass
class EpochQueue:
    """The examples of an SSP or ASP run that remain to be leased.

    Attributes:
        next_epoch: First epoch that has not been leased completely.
        epochs: Epochs in progress, by number.
        requeued: Unfinished (epoch, range) pairs from leases that ended early.
    """

    next_epoch: Count = 0
    epochs: dict[Count, Epoch] = field(default_factory=dict)
    requeued: deque[tuple[Count, Span]] = field(default_factory=deque)

    def check(self, examples: int, epochs_done: int) -> None:
        """Verify that every leased example is either done or requeued, as in a checkpoint.

        Args:
            examples: Examples per epoch.
            epochs_done: Number of completed epochs.

        Raises:
            ValueError: The queue is inconsistent, so the run would never finish.
        """
        requeued = Counter[int]()
        for number, span in self.requeued:
            if not 0 <= span.start < span.stop <= examples:
                raise ValueError(f"range {span.start} to {span.stop} is empty or outside the epoch")
            requeued[number] += len(span)
        for number, epoch in self.epochs.items():
            past = number < self.next_epoch
            valid = epoch.assigned == examples if past else epoch.assigned < examples
            accounted = epoch.sums.examples + requeued.pop(number, 0)
            if number > self.next_epoch or not valid or epoch.assigned != accounted:
                raise ValueError(f"the example counts of epoch {number} are inconsistent")
        unfinished = sum(number < self.next_epoch for number in self.epochs)
        if requeued or epochs_done != self.next_epoch - unfinished:
            raise ValueError("the completed epochs do not match the assigned epochs")


@dataclass
class Leases:
    """Grants and revokes the leases of a run.

    Attributes:
        spec: The run's spec.
        bound: Steps of the workers that hold a training lease.
        granted: Number of leases granted so far, for training and evaluation.
        queue: Examples that remain to be leased.
        withheld: Leases of evicted workers that are not fenced off yet, each with the number of
            pushes that the worker reported.
        due: In DiLoCo, the number of the newest synchronization that any worker has begun.
    """

    spec: Spec = field(repr=False)
    bound: StalenessBound
    granted: int = 0
    queue: EpochQueue = field(default_factory=EpochQueue)
    withheld: dict[Peer, tuple[Lease, int]] = field(default_factory=dict)
    due: int = 0

    def grant(self, epoch: int, span: Span, *, evaluate: bool = False) -> Lease:
        """Create a lease with a unique number."""
        self.granted += 1
        return Lease(self.granted, epoch, span, span.start, evaluate)

    def task_for(
        self, worker: Worker, stride: int, workers: int, statistics: Statistics, *, stopping: bool
    ) -> TrainRange | None:
        """Return the rest of a worker's lease, granting a new lease if it has none.

        Args:
            worker: The idle worker.
            stride: Examples per push.
            workers: Number of active workers.
            statistics: The run's statistics.
            stopping: If True, no new lease is granted.

        Returns:
            The range to train on, or None if nothing can be leased now.
        """
        lease = worker.lease
        if lease is None or lease.evaluate:  # a stale evaluation lease that another worker finished
            work = None if stopping else self._next_range(worker, stride, workers, statistics)
            if work is None:
                return None
            lease = worker.lease = self.grant(*work)
            self._enter(worker)
        stop = lease.span.stop
        return TrainRange(
            lease.number,
            lease.epoch,
            lease.position,
            stop,
            stride,
            worker.step,
            statistics.fixed_rate,
        )

    def _enter(self, worker: Worker) -> None:
        """Start a lease no earlier than the slowest other worker, so that lag does not accumulate."""
        worker.step = max(worker.step, self.bound.min_step or 0)
        self.bound.enter(worker.step)

    def reserve(
        self, worker: Worker, stride: int, workers: int, statistics: Statistics
    ) -> TrainRange | None:
        """Return the range that follows a worker's training lease, reserving one if it has none.

        Requeued ranges and the last pushes of an epoch are not reserved: they go to whichever worker
        is idle first, so that none waits for examples that a slower one has not even started. Nor
        does an SSP worker that holds back all others reserve: its next lease starts at their step,
        with new weights. The arguments are those of `task_for`.
        """
        lease, queue = worker.lease, self.queue
        if lease is None or lease.evaluate:
            return None
        step = worker.step + math.ceil(len(lease.remaining) / stride)
        if not worker.reserved:
            if self.spec.table.consistency == "ssp" and self.bound.only_one_before(step):
                return None
            unleased = self.spec.examples - queue.epochs.get(queue.next_epoch, Epoch()).assigned
            if queue.requeued or unleased <= (workers - 1) * stride:
                return None
            if (work := self._next_range(worker, stride, workers, statistics)) is None:
                return None
            worker.reserved.append(self.grant(*work))
        reserved, span = worker.reserved[0], worker.reserved[0].span
        return TrainRange(
            reserved.number,
            reserved.epoch,
            span.start,
            span.stop,
            stride,
            step,
            statistics.fixed_rate,
        )

    def extend(
        self,
        worker: Worker,
        progress: SyncProgress,
        batch_size: int,
        workers: int,
        statistics: Statistics,
        *,
        stopping: bool,
    ) -> tuple[list[LeasedRange], bool]:
        """Reserve the minibatches that a DiLoCo worker asks for, unless an earlier reply was lost.

        Returns:
            The leases that the worker does not know, and True if there is none to give it now.
        """
        held = worker.training  # even the first is new if the worker has reported all that it knows
        new = [lease for lease in held if lease.number > progress.known]
        drained = stopping or not held or len(held) > MAX_RESERVED
        if progress.wanted and not new and not drained:
            wanted, queue = progress.wanted, self.queue
            if self.spec.validation_examples or queue.next_epoch + 1 >= self.spec.epochs:
                # Leases shrink toward a barrier, so that the workers reach it together.
                assigned = queue.epochs.get(queue.next_epoch, Epoch()).assigned
                unleased = self.spec.examples_in(queue.next_epoch) - assigned
                wanted = min(wanted, unleased // (workers * batch_size))
            work = self._next_range(worker, batch_size, workers, statistics, max(wanted, 1))
            new, drained = ([], True) if work is None else ([self.grant(*work)], False)
            worker.reserved += new
        return [LeasedRange(x.number, x.epoch, x.span.start, x.span.stop) for x in new], drained

    def _next_range(
        self, worker: Worker, stride: int, workers: int, statistics: Statistics, pushes: int = 0
    ) -> tuple[int, Span] | None:
        """Return the next (epoch, range) for a worker, or None if there is none now.

        Requeued ranges go first. A new range is a whole number of pushes, and a single push until
        the worker's speed is known. Epochs must not overlap if the run validates, which needs the
        weights at the end of an epoch, or if the next epoch starts a new pretraining stage.
        """
        queue, examples, number = self.queue, self.spec.examples, self.queue.next_epoch
        if queue.requeued:
            return queue.requeued.popleft()
        blocked = statistics.epochs_done < number and (
            self.spec.validation_examples > 0 or statistics.starts_new_stage(number)
        )
        if number >= self.spec.epochs or blocked:
            return None
        epoch = queue.epochs.get(number) or queue.epochs.setdefault(number, Epoch())
        if epoch.assigned >= (limit := self.spec.examples_in(number)):
            return None
        by_share = examples // (8 * workers * stride)
        by_time = int(TARGET_LEASE_SECONDS / worker.push_seconds) if worker.push_seconds else 1
        start, pushes = epoch.assigned, pushes or max(min(by_share, by_time, MAX_LEASE_PUSHES), 1)
        epoch.assigned = min(start + pushes * stride, limit)
        if epoch.assigned == examples:
            queue.next_epoch += 1  # before the epoch can finish and be deleted, so it runs once
        return number, Span(start, epoch.assigned)

    def record(
        self,
        worker: Worker,
        number: int,
        position: int,
        sums: MetricSums,
        statistics: Statistics,
        now: float,
    ) -> Lease | None:
        """Record that a worker advanced lease `number` to `position` with one push.

        Returns:
            The lease, or None if the report is a duplicate or the lease has ended.

        Raises:
            BadMessage: The position or the number of examples does not match the lease.
        """
        lease = worker.lease
        if lease is None or lease.number != number or position <= lease.position:
            return None
        if position > lease.span.stop or position - lease.position != sums.examples:
            raise BadMessage(f"reported position {position} does not match {lease}")
        lease.position = position
        worker.pushes += 1
        self.bound.advance(worker.step)
        worker.step += 1
        worker.examples += sums.examples
        statistics.count_step(sums, sums.examples, now)
        if self.spec.table.consistency == "asp" and self.spec.diloco is None:
            statistics.staleness.add(worker.step - (self.bound.min_step or 0))
        self.queue.epochs[lease.epoch].sums.add(sums)
        return lease

    def pop_finished_epochs(self) -> list[MetricSums]:
        """Remove completed epochs and return their metrics; an epoch waits for all earlier ones."""
        epochs, finished = self.queue.epochs, []
        while epochs and epochs[min(epochs)].sums.examples >= self.spec.examples_in(min(epochs)):
            self.queue.next_epoch = max(self.queue.next_epoch, min(epochs) + 1)  # if cut short
            finished.append(epochs.pop(min(epochs)).sums)
        return finished

    def finish(self, worker: Worker) -> None:
        """End a worker's completed lease, and continue with the reserved one if there is one."""
        if not worker.reserved:
            self.release(worker)
            return
        worker.lease = worker.reserved.pop(0)
        if self.spec.table.consistency == "asp":  # in SSP, it has already pulled for its next step
            self.bound.leave(worker.step)
            self._enter(worker)

    def release(self, worker: Worker) -> None:
        """End a worker's leases, if any, and requeue their unfinished training examples."""
        lease, worker.lease = worker.lease, None
        if lease is not None and not lease.evaluate:
            self.bound.leave(worker.step)
            self.requeue(lease)
        self._cancel_reservation(worker)

    def _cancel_reservation(self, worker: Worker) -> None:
        while worker.reserved:
            self.requeue(worker.reserved.pop(0))

    def requeue(self, lease: Lease) -> None:
        """Make the unfinished part of a training lease available again."""
        if lease.remaining:
            self.queue.requeued.append((lease.epoch, lease.remaining))

    def withhold(self, worker: Worker) -> None:
        """Hold back an evicted worker's lease until every primary has fenced off the worker."""
        self._cancel_reservation(worker)
        lease, worker.lease = worker.lease, None
        if lease is not None:
            self.withheld[worker.id] = (lease, worker.pushes)
            if not lease.evaluate:
                self.bound.leave(worker.step)

    def checkpoint_queue(self, workers: Iterable[Worker]) -> EpochQueue:
        """Return the queue as if all leases ended now. The result shares its epochs with `self`."""
        leases = [
            x for worker in workers for x in (worker.lease, *worker.reserved) if x is not None
        ]
        leases += [lease for lease, _ in self.withheld.values()]
        ranges = [(x.epoch, x.remaining) for x in leases if not x.evaluate and x.remaining]
        ranges = sorted([*self.queue.requeued, *ranges], key=lambda pair: (pair[0], pair[1].start))
        return replace(self.queue, requeued=deque(ranges))

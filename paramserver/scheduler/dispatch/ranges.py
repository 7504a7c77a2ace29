"""SSP and ASP training: assigns ranges of an epoch's permutation to workers.

An assignment belongs to one incarnation of a worker. It never expires: only eviction revokes it.
The unfinished part is reassigned once every primary has fenced off that incarnation, so each
example is counted exactly once.

A disabled worker needs no fencing: its assignment ends with its next report of a push, and it pushes
again only after the reply to that report.

A worker computes one minibatch ahead of its pushes. To keep doing so at the end of an assignment, it
reserves its next assignment. A worker that pushes deltas reserves several, because it reports examples
only a cycle after training them, and it finishes them all even if it is disabled.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from paramserver.base import Count, Span
from paramserver.config import TableRunSpec
from paramserver.errors import BadMessage
from paramserver.scheduler.dispatch.staleness import StalenessBound
from paramserver.scheduler.messages import TrainRange
from paramserver.scheduler.state.records import Assignment, MetricSums, Worker
from paramserver.scheduler.state.serialization import Peer, Spec
from paramserver.scheduler.state.statistics import TableStatistics

MAX_ASSIGNMENT_PUSHES = 32
MAX_RESERVED = 1024
TARGET_ASSIGNMENT_SECONDS = 1.0
"""Intended duration of an assignment. It is short because other workers may have to wait for it."""


@dataclass(slots=True)
class Epoch:
    """An SSP or ASP epoch in progress.

    Attributes:
        assigned: All examples before this position in the epoch's order have been assigned at least
            once.
        sums: Metrics of the examples that are done.
    """

    assigned: Count = 0
    sums: MetricSums = field(default_factory=MetricSums)


@dataclass
class EpochQueue:
    """The examples of an SSP or ASP run that remain to be assigned.

    Attributes:
        next_epoch: First epoch that has not been assigned completely.
        epochs: Epochs in progress, by number.
        requeued: Unfinished (epoch, range) pairs from assignments that ended early.
    """

    next_epoch: Count = 0
    epochs: dict[Count, Epoch] = field(default_factory=dict)
    requeued: deque[tuple[Count, Span]] = field(default_factory=deque)

    def check(self, examples: int, epochs_done: int) -> None:
        """Verify that every assigned example is either done or requeued, as in a checkpoint.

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
class RangeAssigner:
    """Grants and revokes the assignments of a run.

    Attributes:
        spec: The run's spec.
        bound: The staleness bound, which tracks the step of each worker that holds a training
            assignment.
        granted: Number of assignments granted so far, for training and evaluation.
        queue: Examples that remain to be assigned.
        withheld: Assignments of evicted workers that are not fenced off yet, each with the number of
            pushes that the worker reported.
    """

    spec: Spec[TableRunSpec] = field(repr=False)
    bound: StalenessBound
    granted: int = 0
    queue: EpochQueue = field(default_factory=EpochQueue)
    withheld: dict[Peer, tuple[Assignment, int]] = field(default_factory=dict)

    def grant(self, epoch: int, span: Span, *, evaluate: bool = False) -> Assignment:
        """Create the assignment of the examples `span` of an epoch, and give it a unique number."""
        self.granted += 1
        return Assignment(self.granted, epoch, span, span.start, evaluate)

    def task_for(
        self,
        worker: Worker,
        stride: int,
        workers: int,
        statistics: TableStatistics,
        *,
        stopping: bool,
    ) -> TrainRange | None:
        """Return the rest of a worker's assignment, granting a new one if it has none.

        Args:
            worker: The idle worker.
            stride: Examples per push.
            workers: Number of active workers.
            statistics: The run's statistics.
            stopping: If True, no new assignment is granted.

        Returns:
            The range to train on, or None if nothing can be assigned now.
        """
        assignment = worker.assignment
        if assignment is None or assignment.evaluate:  # another worker finished that evaluation
            work = None if stopping else self._next_range(worker, stride, workers, statistics)
            if work is None:
                return None
            assignment = worker.assignment = self.grant(*work)
            self._enter(worker)
        return self._train_range(assignment, stride, worker.step, workers, statistics)

    def _train_range(
        self, work: Assignment, stride: int, step: int, workers: int, statistics: TableStatistics
    ) -> TrainRange:
        """Return the task that trains on the unreported part of an assignment, starting at `step`."""
        span = work.remaining
        rate = statistics.fixed_rate
        return TrainRange(
            work.number, work.epoch, span.start, span.stop, stride, step, rate, workers
        )

    def until_barrier(self, epochs_done: int) -> int:
        """Return the unassigned examples before the next validation, the next stage or the end."""
        spec = self.spec
        queue = self.queue
        barrier = (
            epochs_done + 1 if spec.validation_examples else spec.stage_epochs(epochs_done).stop
        )
        assigned = queue.epochs.get(queue.next_epoch, Epoch()).assigned
        new = max((barrier - queue.next_epoch) * spec.examples - assigned, 0)
        return new + sum(len(span) for _, span in queue.requeued)

    def _enter(self, worker: Worker) -> None:
        """Start including a worker when the SSP staleness bound is enforced.

        A worker that was idle is first moved up to the step of the slowest worker. Otherwise it would
        hold back all others until it had caught up.
        """
        worker.step = max(worker.step, self.bound.min_step or 0)
        self.bound.enter(worker.step)

    def reserve(
        self, worker: Worker, stride: int, workers: int, statistics: TableStatistics
    ) -> TrainRange | None:
        """Return the range that follows a worker's training assignment, reserving one if necessary.

        Requeued ranges and the last pushes of an epoch are not reserved. They go to whichever worker is
        idle first, so that no worker waits for examples that a slower worker has not even started. An
        SSP worker that is behind all the others gets no reservation either, because its next assignment
        will start at their step and needs new weights. In these cases the result is None. The arguments
        are those of `task_for`.
        """
        assignment = worker.assignment
        queue = self.queue
        if assignment is None or assignment.evaluate:
            return None
        step = worker.step + math.ceil(len(assignment.remaining) / stride)
        if not worker.reserved:
            if self.spec.table.consistency == "ssp" and self.bound.only_one_before(step):
                return None
            unassigned = self.spec.examples - queue.epochs.get(queue.next_epoch, Epoch()).assigned
            if queue.requeued or unassigned <= (workers - 1) * stride:
                return None
            if (work := self._next_range(worker, stride, workers, statistics)) is None:
                return None
            worker.reserved.append(self.grant(*work))
        return self._train_range(worker.reserved[0], stride, step, workers, statistics)

    def extend(self, worker: Worker, examples: int, statistics: TableStatistics) -> bool:
        """Give a worker that pushes deltas up to ``examples`` more; return False if there are none."""
        if len(worker.reserved) >= MAX_RESERVED:
            return False
        if (work := self._next_range(worker, examples, 1, statistics)) is None:
            return False
        if worker.training:
            worker.reserved.append(self.grant(*work))
        else:
            worker.assignment = self.grant(*work)
            self._enter(worker)
        return True

    def advance(self, worker: Worker, steps: int) -> None:
        """Record that a worker has pushed ``steps`` more gradients, or cycles of deltas."""
        if worker.training:
            self.bound.advance(worker.step, steps)
        worker.step += steps

    def _next_range(
        self,
        worker: Worker,
        stride: int,
        workers: int,
        statistics: TableStatistics,
    ) -> tuple[int, Span] | None:
        """Return the next (epoch, range) for a worker, or None if there is none now.

        Requeued ranges go first. A new range is a whole number of pushes, and a single push until
        the worker's speed is known. For deltas, ``stride`` is already sized for the
        worker. Epochs must not overlap if the run validates, which needs the weights at the end of an
        epoch, or if the next epoch starts a new pretraining stage.
        """
        queue = self.queue
        examples = self.spec.examples
        number = self.queue.next_epoch
        is_delta = self.spec.has_async_deltas
        if queue.requeued:
            number, span = queue.requeued.popleft()
            if is_delta and len(span) > stride:
                queue.requeued.appendleft((number, Span(span.start + stride, span.stop)))
                span = Span(span.start, span.start + stride)
            return number, span
        blocked = statistics.epochs_done < number and (
            self.spec.validation_examples > 0 or statistics.starts_new_stage(number)
        )
        if number >= self.spec.epochs or blocked:
            return None
        epoch = queue.epochs.get(number) or queue.epochs.setdefault(number, Epoch())
        by_share = examples // (8 * workers * stride)
        by_time = int(TARGET_ASSIGNMENT_SECONDS / worker.push_seconds) if worker.push_seconds else 1
        most = 1 if is_delta else MAX_ASSIGNMENT_PUSHES
        pushes = max(min(by_share, by_time, most), 1)
        start = epoch.assigned
        epoch.assigned = min(start + pushes * stride, examples)
        if epoch.assigned == examples:
            queue.next_epoch += 1  # before the epoch can finish and be deleted, so it runs once
        return number, Span(start, epoch.assigned)

    def record(
        self,
        worker: Worker,
        number: int,
        position: int,
        sums: MetricSums,
        statistics: TableStatistics,
        now: float,
    ) -> Assignment | None:
        """Record that a worker advanced assignment `number` to `position`.

        Returns:
            The assignment, or None if the report is a duplicate or the assignment has ended.

        Raises:
            BadMessage: The position or the number of examples does not match the assignment.
        """
        assignment = worker.assignment
        if assignment is None or assignment.number != number or position <= assignment.position:
            return None
        if position > assignment.span.stop or position - assignment.position != sums.examples:
            raise BadMessage(f"reported position {position} does not match {assignment}")
        assignment.position = position
        worker.examples += sums.examples
        if self.spec.has_async_deltas:  # whose steps are their cycles
            statistics.count_examples(sums, sums.examples, now)
        else:
            worker.pushes += 1
            self.advance(worker, 1)
            statistics.count_steps(sums, sums.examples, now)
        self.queue.epochs[assignment.epoch].sums.add(sums)
        return assignment

    def pop_finished_epochs(self) -> list[MetricSums]:
        """Remove the completed epochs, and return their metrics in order.

        An epoch is removed only after all earlier epochs are complete too.
        """
        epochs = self.queue.epochs
        finished = []
        while epochs and epochs[min(epochs)].sums.examples >= self.spec.examples:
            finished.append(epochs.pop(min(epochs)).sums)
        return finished

    def finish(self, worker: Worker) -> None:
        """End a worker's completed assignment, and continue with the reserved one if there is one."""
        if not worker.reserved:
            self.release(worker)
            return
        worker.assignment = worker.reserved.pop(0)
        if self.spec.table.consistency == "asp":  # in SSP, it has already pulled for its next step
            self.bound.leave(worker.step)
            self._enter(worker)

    def release(self, worker: Worker) -> None:
        """End a worker's assignments, if any, and requeue their unfinished training examples."""
        assignment = worker.assignment
        worker.assignment = None
        if assignment is not None and not assignment.evaluate:
            self.bound.leave(worker.step)
            self.requeue(assignment)
        self._cancel_reservation(worker)

    def _cancel_reservation(self, worker: Worker) -> None:
        while worker.reserved:
            self.requeue(worker.reserved.pop(0))

    def requeue(self, assignment: Assignment) -> None:
        """Make the unfinished part of a training assignment available again."""
        if assignment.remaining:
            self.queue.requeued.append((assignment.epoch, assignment.remaining))

    def withhold(self, worker: Worker) -> None:
        """Take an evicted worker's assignment from it, but do not offer it to other workers yet.

        The examples can be reassigned only once every shard rejects the worker's pushes. Otherwise they
        could be trained twice.
        """
        self._cancel_reservation(worker)
        assignment = worker.assignment
        worker.assignment = None
        if assignment is not None:
            self.withheld[worker.id] = (assignment, worker.pushes)
            if not assignment.evaluate:
                self.bound.leave(worker.step)

    def checkpoint_queue(self, workers: Iterable[Worker]) -> EpochQueue:
        """Return the queue of examples to save in a checkpoint, with all unfinished ranges put back.

        The result shares its `Epoch` objects with the live queue, so the caller must not change them.
        """
        held = [
            x for worker in workers for x in (worker.assignment, *worker.reserved) if x is not None
        ]
        held += [x for x, _ in self.withheld.values()]
        ranges = [(x.epoch, x.remaining) for x in held if not x.evaluate and x.remaining]
        ranges = sorted([*self.queue.requeued, *ranges], key=lambda pair: (pair[0], pair[1].start))
        return replace(self.queue, requeued=deque(ranges))

"""BSP training: assigns windows of steps ahead of the workers, and closes committed steps.

The scheduler is not on the path of a step. Workers train through their windows by exchanging
gradients and weights with the shards, and report in the background. The shards ignore duplicates,
so reassigning microbatches can waste work but never changes the result. Nor does the scheduler
track shard failovers: a worker resends its push until the step is committed. See
`docs/concepts/scaling.md`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from operator import attrgetter

from paramserver.base import PeerId, Span, pluralize, report_interval
from paramserver.config import TableRunSpec, Window
from paramserver.errors import BadMessage
from paramserver.scheduler.dispatch.balancing import (
    balance,
    measured_speeds,
    plan_calibrated,
    planned_shares,
    planned_speeds,
)
from paramserver.scheduler.dispatch.microbatches import fit_microbatches
from paramserver.scheduler.messages import AssignedWindow, MicrobatchDone, StepPlan
from paramserver.scheduler.state.journal import MAX_EVENTS, Journal
from paramserver.scheduler.state.records import MetricSums, Worker
from paramserver.scheduler.state.serialization import Peer, Spec
from paramserver.scheduler.state.statistics import TableStatistics
from paramserver.scheduler.state.workers import Workers

LOOKAHEAD_REPORTS = 3
"""Steps are assigned this many report intervals ahead, so that one late report stalls nobody.

A stop, a checkpoint, a new setting and a new worker all wait for the assigned steps. A worker that
trains alone therefore gets half as many, because no other worker waits if it has to ask for more.
"""
MAX_LOOKAHEAD = 512
"""Maximum number of steps that are assigned ahead."""
MAX_OPEN_EPOCHS = MAX_EVENTS // 2
"""Maximum number of epochs with assigned steps, so that one report cannot overflow the journal."""
MIN_TAKEOVER_SECONDS = 0.5
"""Waiting workers take over a slow worker's microbatches only if it needs this many more seconds."""
MIN_TAKEOVER_SPEEDUP = 1.5
"""Waiting workers take over a slow worker's microbatches only if they are faster by this factor."""
COLD_STEPS = 3
"""The number of steps at the start of an attempt that count as warm-up.

These steps take several times as long as later ones, and their transfers are not measured yet.
"""
MIN_COLD_TAKEOVER_SECONDS = 3.0
"""The `MIN_TAKEOVER_SECONDS` during `COLD_STEPS`, if a waiting worker is on another host.

It is longer because transfers between hosts take much of a step.
"""


@dataclass(slots=True)
class WindowAssignment:
    """A window, and the ranges of microbatches that each worker computes in all its steps."""

    window: Window
    ranges: dict[Peer, list[Span]] = field(default_factory=dict)

    def share(self, peer: PeerId) -> int:
        """Return the number of microbatches that a worker has."""
        return sum(map(len, self.ranges.get(peer, ())))

    def uncovered(self) -> list[Span]:
        """Return the ranges of microbatches that no worker has."""
        gaps = []
        covered = 0
        count = self.window.microbatches
        spans = sorted((span.start, span.stop) for own in self.ranges.values() for span in own)
        for start, stop in [*spans, (count, count)]:
            if covered < start:
                gaps.append(Span(covered, start))
            covered = stop
        return gaps

    def distribute(self, gaps: list[Span], workers: Sequence[Worker], counts: list[int]) -> None:
        """Assign `counts[i]` unassigned microbatches to `workers[i]`.

        `gaps` lists the ranges of unassigned microbatches, and the assigned ones are removed from it.

        The largest share goes first, so that the ranges tend to be whole subtrees. For example, shares
        of 2 and 1 are one subtree each, but in the other order, the larger share would be two.
        """
        for worker, count in sorted(zip(workers, counts, strict=True), key=lambda pair: -pair[1]):
            if count:
                worker.plan += 1
                worker.step = min(worker.step, self.window.step)  # it has yet to report these
            while count:
                start = gaps[0].start
                stop = min(gaps[0].start + count, gaps[0].stop)
                self.ranges.setdefault(worker.id, []).append(Span(start, stop))
                if stop < gaps[0].stop:
                    gaps[0] = Span(stop, gaps[0].stop)
                else:
                    del gaps[0]
                count -= stop - start


@dataclass
class BspSteps:
    """Progress of a BSP run: the closed steps, and the windows that are assigned beyond them.

    Attributes:
        spec: The run's spec.
        microbatches: Microbatches per step in new windows.
        number: The first step that is not closed.
        committed: All steps before this one are committed on every slice.
        first: The first step of this attempt.
        epoch: Epoch of step `number`.
        position: Examples of this epoch that closed steps have covered.
        epoch_sums: Metrics of those examples.
        last_sums: Metrics of the steps that closed last; a solver's steps close one at a time.
        last_stop: End position of the last closed step's minibatch.
        assignments: The windows that have open steps, in order.
        results: Metrics of the open steps' microbatches, by step and microbatch.
        learning_rate: The operator's learning rate for new windows, or None.
    """

    spec: Spec[TableRunSpec] = field(repr=False)
    microbatches: int
    number: int = 0
    committed: int = 0
    first: int = 0
    epoch: int = 0
    position: int = 0
    epoch_sums: MetricSums = field(default_factory=MetricSums)
    last_sums: MetricSums = field(default_factory=MetricSums)
    last_stop: int = 0
    assignments: list[WindowAssignment] = field(default_factory=list)
    results: dict[int, dict[int, MetricSums]] = field(default_factory=dict)
    learning_rate: float | None = None

    @property
    def horizon(self) -> int:
        """The first BSP step that has not been assigned to workers, and so cannot have been applied."""
        return self.assignments[-1].window.end if self.assignments else self.number

    @property
    def next_rate(self) -> float | None:
        """The learning rate that an operator has set for the next step to finish, or None if unset."""
        return self.assignments[0].window.learning_rate if self.assignments else self.learning_rate

    # Assigning

    def extend(
        self, stride: int, workers: Workers, now: float, reference: Worker | None = None
    ) -> bool:
        """Assign more steps if few assigned steps remain; return True if any were assigned.

        Windows end where the workers must wait for the scheduler: at a validation, after the last
        epoch, and after every step of a solver.

        Args:
            stride: Examples per step.
            workers: The run's workers.
            now: Current time in seconds.
            reference: A worker whose progress and speed show how many steps are needed.
        """
        current = self.committed
        ahead = 0
        before = self.horizon
        if reference is not None:
            current = max(current, min(reference.step, self.committed + 1))
            ahead = self._lookahead(current, reference, workers)
        needed = self.number + 1 if self.spec.uses_solver else current + 2
        # The margin is rounded up, because a worker must know its next step when it pushes. Between
        # hosts, the push takes most of a step, and the rest may be shorter than a report interval.
        if before >= needed + ahead - ahead // 3 or (self.spec.uses_solver and self.assignments):
            return False
        target = needed if self.spec.uses_solver else needed + ahead
        while self.horizon < target:
            following = self._next_position()
            if following is None:
                break
            epoch, start = following
            if epoch >= self.epoch + MAX_OPEN_EPOCHS:
                break
            self._shrink_microbatches(stride, workers, now)
            self._grow_microbatches(stride, workers, now)
            stop = min(start + (target - self.horizon) * stride, self.spec.examples)
            window = Window(
                self.horizon,
                epoch,
                start,
                stop,
                stride,
                self.microbatches,
                self.learning_rate,
                self.spec.min_examples,
            )
            assignment = WindowAssignment(window)
            self._cover(assignment, self._candidates(workers))
            self.assignments.append(assignment)
        return self.horizon > before

    def _lookahead(self, current: int, reference: Worker, workers: Workers) -> int:
        """Return how many steps to assign ahead of step `current`, given the speed of `reference`."""
        # A stop or a checkpoint waits for all assigned steps, so their duration must be known.
        if reference.speed is None or not reference.speed.step > 0:
            return 0
        seconds = LOOKAHEAD_REPORTS * report_interval(len(workers.active))
        ahead = round(min(seconds / reference.speed.step, 2 * MAX_LOOKAHEAD))
        if self._trains_alone(reference, workers):
            ahead -= ahead // 2
        # Doubling from the start limits the steps that are assigned by the first estimates.
        return min(ahead, current - self.first, MAX_LOOKAHEAD)

    @staticmethod
    def _trains_alone(worker: Worker, workers: Workers) -> bool:
        """Return True if no worker in use except `worker` has a measured speed.

        A second worker that is still joining therefore does not count.
        """
        return all(other is worker or other.speed is None for other in workers.in_use)

    def _next_position(self) -> tuple[int, int] | None:
        """Return the epoch and the example position at which the next steps to assign begin.

        The result is None if no more steps can be assigned, because a validation is due, or the last
        epoch ends.
        """
        if not self.assignments:
            return self.epoch, self.position
        spec = self.spec
        last = self.assignments[-1].window
        if last.stop < spec.examples:
            return last.epoch, last.stop
        validates = spec.validation_examples > 0 and last.epoch >= spec.pretraining_epochs
        if validates or last.epoch + 1 >= spec.epochs:
            return None
        return last.epoch + 1, 0

    def _candidates(self, workers: Workers) -> list[Worker]:
        """Return the workers that may get microbatches.

        A worker that has neither microbatches nor a measured speed is left out, unless there is no
        other worker.
        """
        eligible = [workers.active[peer] for peer in workers.eligible()]
        preferred = [w for w in eligible if w.speed is not None or self.has_work(w.id)]
        return preferred or eligible

    def _cover(self, assignment: WindowAssignment, candidates: Sequence[Worker]) -> None:
        """Divide a window's unassigned microbatches among `candidates`, according to their speeds."""
        gaps = assignment.uncovered()
        if candidates and gaps:
            window = assignment.window
            count = sum(map(len, gaps))
            examples = window.stride / window.microbatches
            assignment.distribute(gaps, candidates, planned_shares(candidates, count, examples))

    def measured(self, workers: Workers) -> list[Worker]:
        """Return the workers that may get microbatches, have a measured speed and seem to be alive."""
        return [w for w in self._candidates(workers) if w.speed is not None and not w.is_doubtful]

    def max_microbatches(self, stride: int) -> int:
        """Return the most microbatches into which a step of `stride` examples can be divided."""
        return max(stride // (self.spec.local_steps * self.spec.min_examples), 1)

    def _shrink_microbatches(self, stride: int, workers: Workers, now: float) -> None:
        """Give steps fewer microbatches if workers have been lost or set aside."""
        sharing = [workers.active[peer] for peer in workers.eligible()]
        limit = self.max_microbatches(stride)
        count = fit_microbatches(workers, sharing, self.microbatches, limit, stride, now)
        if count < self.microbatches:
            self.set_microbatches(count, pluralize(len(sharing), "worker"), workers.journal, now)

    def _grow_microbatches(self, stride: int, workers: Workers, now: float) -> None:
        """Give steps a microbatch for each worker, if the run allows it and that shortens them."""
        count = self.microbatches
        if not self.spec.elastic_microbatches or len(workers.active) <= count:
            return
        live = self.measured(workers)
        more = min(len(live), self.max_microbatches(stride))
        if more <= count:
            return
        for speeds in (planned_speeds(live), measured_speeds(live)):
            current = balance(speeds, count, stride / count)
            grown = balance(speeds, more, stride / more)
            if grown.seconds > current.seconds or grown.counts.count(0) >= current.counts.count(0):
                return
        self.set_microbatches(more, f"{len(live)} workers", workers.journal, now)

    def set_microbatches(self, count: int, reason: str, journal: Journal, now: float) -> None:
        """Give the steps that are not assigned yet `count` microbatches, and tell the user why."""
        self.microbatches = count
        message = (
            f"{reason}: a step has {pluralize(count, 'microbatch', 'microbatches')} from step "
            f"{self.horizon} on, which changes the rounding; set train.microbatches for "
            "bit-identical results"
        )
        journal.record_microbatches(count, message, now)

    def has_work(self, peer: PeerId) -> bool:
        """Return True if a worker has microbatches in a step that is assigned but not finished."""
        return any(peer in assignment.ranges for assignment in self.assignments)

    def plan_for(self, worker: Worker, workers: Workers) -> StepPlan:
        """Return the `StepPlan` that lists a worker's microbatches in all unfinished steps."""
        windows = []
        for item in self.assignments:
            ranges = [(span.start, span.stop) for span in item.ranges.get(worker.id, ())]
            if ranges:
                windows.append(AssignedWindow(item.window, ranges))
        interval = report_interval(len(workers.active))
        link = workers.slowest_link(workers.in_use) if workers.links else None
        return StepPlan(worker.plan, self.number, windows, interval, link)

    # Reassigning

    def reclaim(self, worker: Worker, workers: Workers) -> None:
        """Give a worker's microbatches to the others, and forget its speed so that it is remeasured."""
        worker.plan += 1
        worker.speed = worker.planned_speed = None
        for assignment in self.assignments:
            assignment.ranges.pop(worker.id, None)
        self.cover(workers)

    def admit(self, worker: Worker, stride: int, workers: Workers) -> None:
        """Give microbatches to a worker whose speed has just been measured, if it would help."""
        candidates = self._candidates(workers)
        others = [other for other in candidates if other is not worker]
        if self.has_work(worker.id) or len(others) in (0, len(candidates)):
            return
        plan_calibrated(worker, others, stride / len(candidates))
        shares = planned_shares(candidates, self.microbatches, stride / self.microbatches)
        if shares[candidates.index(worker)]:  # reports lag, so a needless change could waste work
            self.redistribute(workers)

    def redistribute(self, workers: Workers) -> None:
        """Divide the microbatches among the workers again, after their planned speeds have changed.

        Only steps that no worker has reached yet are affected.
        """
        candidates = self._candidates(workers)
        if not candidates:
            return
        reached = max(worker.step for worker in candidates)
        for assignment in self.assignments:
            window = assignment.window
            count = window.microbatches
            shares = planned_shares(candidates, count, window.stride / count)
            if window.step > reached and shares != [assignment.share(w.id) for w in candidates]:
                for peer in assignment.ranges:
                    workers.active[peer].plan += 1
                assignment.ranges.clear()
                self._cover(assignment, candidates)

    def cover(self, workers: Workers) -> None:
        """Assign to workers all microbatches of unfinished steps that currently have no worker."""
        candidates = self._candidates(workers)
        for assignment in self.assignments:
            self._cover(assignment, candidates)

    def should_take_over(self, worker: Worker, remaining: float, workers: Workers) -> bool:
        """Return True if waiting workers would finish a worker's microbatches much sooner than it.

        The waiting workers then compute the same microbatches, as a backup task (Dean and Ghemawat
        2004; Dean et al. 2012, Sandblaster).

        Args:
            worker: A worker that is computing.
            remaining: The seconds that it expects to need until its push.
            workers: The run's workers.
        """
        if remaining < MIN_TAKEOVER_SECONDS:
            return False
        item = self._assignment(worker.step)
        if item is None:
            return False
        count = item.share(worker.id)
        waiting = [
            other
            for other in workers.in_use
            if other.assigned_at is None and other.speed is not None and other.straggling is None
            if not other.is_doubtful and (other.step >= worker.step or other.id not in item.ranges)
        ]
        if not count or not waiting:
            return False
        is_cold = worker.step - self.first < COLD_STEPS and remaining < MIN_COLD_TAKEOVER_SECONDS
        if is_cold and any(other.host != worker.host for other in waiting):
            return False
        examples = item.window.stride / item.window.microbatches
        shares = balance(measured_speeds(waiting), count, examples)
        return remaining > MIN_TAKEOVER_SPEEDUP * shares.seconds

    # Closing

    def _assignment(self, step: int) -> WindowAssignment | None:
        """Return the assignment that contains `step`, or None if that step is not open."""
        begun = bisect_right(self.assignments, step, key=attrgetter("window.step"))
        return self.assignments[begun - 1] if self.number <= step < self.horizon else None

    def record(self, worker: Worker, microbatches: Sequence[MicrobatchDone]) -> None:
        """Record the metrics of a report's microbatches. Duplicates and closed steps are ignored.

        Raises:
            BadMessage: A step has no microbatch with that index and size.
        """
        similar = range(0)
        sizes = tuple[int, ...]()
        for step, index, examples, sums, weight in microbatches:
            if step < self.number:
                continue
            if step not in similar:
                similar, sizes = self._microbatch_sizes(step)
            if not 0 <= index < len(sizes) or examples != sizes[index]:
                raise BadMessage(f"step {step} has no microbatch {index} with {examples} examples")
            results = self.results.setdefault(step, {})
            if index not in results:
                results[index] = MetricSums(examples, sums, weight)
                worker.examples += examples

    def _microbatch_sizes(self, step: int) -> tuple[range, tuple[int, ...]]:
        """Return a range of steps whose microbatches have the same sizes, and these sizes.

        The range starts at `step`. Both results are empty if `step` is not open.
        """
        item = self._assignment(step)
        if item is None:
            return range(0), ()
        window = item.window
        examples = len(window.minibatch(step))
        count = window.microbatches
        last = window.end - 1  # only this step may be short
        return range(step, max(last, step + 1)), _part_sizes(examples, count, window.min_examples)

    def record_committed(self, committed: int) -> None:
        """Record that the shards have committed all steps before `committed`.

        Raises:
            BadMessage: That step was never assigned.
        """
        if committed > self.horizon:
            raise BadMessage(f"step {committed - 1} was reported as committed, but is not assigned")
        self.committed = max(self.committed, committed)

    def can_close(self, workers: Workers) -> bool:
        """Return True if step `number` is committed and no more of its metrics will arrive.

        A step must be committed on every slice before it closes. The scheduler counts a closed step and
        never assigns it again, but a failover can undo a step that is only applied. If such a step were
        closed, no worker would recompute it, and the slice that lost it could never advance.

        For example, w1 and w2 report all microbatches of step 7 while `committed` is still 7. Then w1
        dies together with a primary whose backup lacks step 7. Because the step is still open, w2 gets
        w1's microbatches and computes the step again. Step 7 closes when a worker reports that
        `committed` is 8.

        A committed step does not wait for the metrics of a dead worker. They are lost, because the
        weights that they were computed with are gone. A run with a solver does wait: the solver needs
        the whole loss, and it keeps the weights until another worker has recomputed the missing
        microbatches.
        """
        if self.number >= self.committed:
            return False
        item = self.assignments[0]
        if len(self.results.get(self.number, ())) == item.window.microbatches:
            return True
        return not self.spec.uses_solver and all(
            workers.active[peer].step > self.number for peer in item.ranges
        )

    def closable(self, limit: int) -> int:
        """Return how many consecutive steps, from 1 to `limit`, can be passed to `close` at once.

        Call this only if `can_close` is True. The count includes the current step, and the following
        steps of its window that are committed and have all their metrics.
        """
        window = self.assignments[0].window
        end = min(self.number + limit, self.committed, window.end)
        step = self.number + 1
        while step < end and len(self.results.get(step, ())) == window.microbatches:
            step += 1
        return step - self.number

    def close(
        self, statistics: TableStatistics, journal: Journal, now: float, count: int = 1
    ) -> None:
        """Add the metrics of the next `count` steps to the statistics, and advance past them.

        The shards must have committed those steps, which must lie in one window.
        """
        window = self.assignments[0].window
        steps = range(self.number, self.number + count)
        reported = [self.results.pop(step, {}) for step in steps]
        results = [by_index[index] for by_index in reported for index in sorted(by_index)]
        start = window.minibatch(steps[0]).start
        self.last_sums = MetricSums()
        self.last_stop = window.minibatch(steps[-1]).stop
        self.last_sums.add(*results)
        self.epoch_sums.add(*results)
        statistics.count_steps(self.last_sums, self.last_stop - start, now, count)
        statistics.pushes[0] += count * window.microbatches
        self.number += count
        self.committed = max(self.committed, self.number)
        if self.number == window.end:
            del self.assignments[0]
            statistics.fixed_rate = self.next_rate
        if self.spec.uses_solver:
            # A solver reuses minibatches, whose sizes may differ by one, so count steps instead.
            steps_per_epoch = -(-self.spec.examples // self.spec.batch_size)
            epoch_done = statistics.steps % steps_per_epoch == 0
        else:
            self.advance_minibatch()
            epoch_done = self.position == 0
        if epoch_done:
            statistics.count_epoch(self.epoch_sums, journal, now)
            self.epoch_sums = MetricSums()

    def advance_minibatch(self) -> None:
        """Move past the last closed step's minibatch, wrapping around to the next epoch."""
        self.position = self.last_stop
        if self.position >= self.spec.examples:
            self.position = 0
            self.epoch += 1

    def loss_of(self, step: int) -> tuple[int, float] | None:
        """Return (examples, loss sum) of `step` if it is the last closed step, else None."""
        return (self.last_sums.examples, self.last_sums.loss) if step == self.number - 1 else None


@lru_cache(maxsize=16)
def _part_sizes(examples: int, count: int, min_examples: int) -> tuple[int, ...]:
    """Return the sizes of the `count` microbatches of a step with this many examples."""
    window = Window(
        step=0,
        epoch=0,
        start=0,
        stop=examples,
        stride=examples,
        microbatches=count,
        min_examples=min_examples,
    )
    return tuple(len(window.microbatch(0, index)) for index in range(count))

"""BSP training: splits each step's minibatch into microbatches and assigns them to workers."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heapify, heapreplace

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.journal import Journal
from paramserver.scheduler.serialization import Peer, Spec
from paramserver.scheduler.speculation import estimate_finish_times, should_duplicate
from paramserver.scheduler.state import MetricSums, Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.scheduler.workers import Workers
from paramserver.wire.messages.scheduler import Microbatches, MicrobatchSpan


@dataclass
class Minibatch:
    """The minibatch of one BSP step, split into microbatches that are assigned to workers.

    Assignment is deterministic, so each worker gets the same microbatch indices at every step as
    long as the set of workers is unchanged.

    Attributes:
        step: Step number.
        epoch: Epoch that the minibatch belongs to.
        span: Positions of the minibatch in the epoch's permutation.
        local_steps: Local optimizer steps per microbatch.
        edges: Boundaries of the microbatches within `span`.
        results: Result of each microbatch; None until it is reported.
        missing: Number of microbatches without a result.
        unassigned: Sorted indices of the microbatches that have no worker.
        assigned: Sorted microbatch indices by worker.
        finish_times: Cached result of `estimate_finish_times`; None if stale.
    """

    step: int
    epoch: int
    span: Span
    local_steps: int
    edges: list[int]
    results: list[MetricSums | None] = field(default_factory=list)
    missing: int = 0
    unassigned: list[int] = field(default_factory=list)
    assigned: dict[Peer, list[int]] = field(default_factory=dict)
    finish_times: list[tuple[float, int]] | None = None

    def reset(self) -> None:
        """Mark every microbatch as unfinished; existing assignments are kept."""
        count = self.missing = len(self.edges) - 1
        self.results = [None] * count
        self.unassigned = sorted({*range(count)}.difference(*self.assigned.values()))

    def assign(self, workers: Workers) -> None:
        """Distribute the unassigned microbatches evenly over the eligible workers.

        If there are fewer microbatches than workers, the workers that joined first get them.
        """
        if not self.unassigned or not (peers := workers.eligible()):
            return
        indices, self.unassigned = self._pending(self.unassigned), []
        if len(indices) == len(self.results):
            count = len(peers)
            slots = max(len(indices), count)
            for index in indices:
                self.assigned.setdefault(peers[index * count // slots], []).append(index)
            return
        loads = [(len(self._pending(self.assigned.get(peer, ()))), peer) for peer in peers]
        heapify(loads)
        for index in indices:
            load, peer = loads[0]
            heapreplace(loads, (load + 1, peer))
            insort(self.assigned.setdefault(peer, []), index)

    def reclaim(self, peer: PeerId) -> None:
        """Unassign a worker's unfinished microbatches."""
        self.unassigned = sorted(self.unassigned + self._pending(self.assigned.pop(peer, ())))

    def _pending(self, indices: Iterable[int]) -> list[int]:
        return [index for index in indices if self.results[index] is None]

    def task_for(self, peer: PeerId) -> Microbatches | None:
        """Return a worker's unfinished microbatches, or None if it has none."""
        indices = self._pending(self.assigned.get(peer, ()))
        return self._task(indices) if indices else None

    def backup_task_for(self, worker: Worker, workers: Workers, now: float) -> Microbatches | None:
        """Return a microbatch for an idle worker to duplicate, or None if that would not help.

        Each microbatch is handed out at most once until the finish times are estimated again.
        """
        ends = self.finish_times
        if ends is None:
            pending = {i: peer for peer, own in self.assigned.items() for i in self._pending(own)}
            ends = estimate_finish_times(pending, self.step, workers.active.values(), now)
            self.finish_times = ends
        while ends and self.results[ends[-1][1]] is not None:
            ends.pop()
        if ends and should_duplicate(ends[-1][0] - now, worker):
            return self._task([ends.pop()[1]])
        return None

    def _task(self, indices: list[int]) -> Microbatches:
        spans = [MicrobatchSpan(i, self.edges[i], self.edges[i + 1]) for i in indices]
        return Microbatches(self.step, self.epoch, spans, len(self.span), self.local_steps)

    def record(self, index: int, sums: MetricSums) -> bool:
        """Record the result of a microbatch; return False if it is a duplicate.

        Raises:
            BadMessage: This step has no microbatch with that index and size.
        """
        exists = 0 <= index < len(self.results)
        if exists and self.results[index] is not None:
            return False
        if not exists or sums.examples != self.edges[index + 1] - self.edges[index]:
            raise BadMessage(
                f"step {self.step} has no microbatch {index} with {sums.examples} examples"
            )
        self.results[index] = sums
        self.missing -= 1
        return True


@dataclass
class BspStep:
    """Progress of a BSP run: the current step and its position in the epoch.

    Until a step has all its microbatches, they exist only on each slice's primary, so they are
    recomputed after a failover. The previous step is replayed as well, unless a report for the open
    step has proved that every slice finished it.

    Attributes:
        spec: The run's spec.
        number: The open step, or the next step if none is open.
        failover_version: Chain version after the last failover. Microbatches that were pushed under
            an older version may be lost, so late reports of them are ignored.
        epoch: Current epoch.
        position: Examples of this epoch that closed steps have covered.
        epoch_sums: Metrics of those examples.
        last_sums: Metrics of the last closed step.
        current: Minibatch of the open step.
        previous: Minibatch of the last closed step, while it may still need a replay.
        replaying: Workers whose last task was a replay of the previous step.
    """

    spec: Spec = field(repr=False)
    number: int = 0
    failover_version: int = 0
    epoch: int = 0
    position: int = 0
    epoch_sums: MetricSums = field(default_factory=MetricSums)
    last_sums: MetricSums = field(default_factory=MetricSums)
    current: Minibatch | None = None
    previous: Minibatch | None = None
    replaying: set[Peer] = field(default_factory=set)

    def open(self, stride: int, workers: Workers) -> None:
        """Open the next step, which covers `stride` examples or the rest of the epoch."""
        span = Span(self.position, min(self.position + stride, self.spec.examples))
        local_steps = -(-len(span) * self.spec.local_steps // stride)
        edges = span.edges(self.spec.table.microbatches)
        self.current = Minibatch(self.number, self.epoch, span, local_steps, edges)
        self.current.reset()
        self.current.assign(workers)

    def task_for(self, worker: Worker, workers: Workers) -> Microbatches | None:
        """Return a worker's unfinished microbatches of the open step, or None if it has none."""
        assert self.current is not None
        self.current.assign(workers)
        return self.current.task_for(worker.id)

    def backup_task_for(self, worker: Worker, workers: Workers, now: float) -> Microbatches | None:
        """Return another worker's microbatch for an idle worker to duplicate, or None.

        Backup tasks are used in solver runs, whose steps are long, and for stragglers in any run.
        """
        if self.current is None or (worker.straggling is None and not self.spec.uses_solver):
            return None
        return self.current.backup_task_for(worker, workers, now)

    def invalidate_estimates(self) -> None:
        """Discard the estimated finish times of the microbatches, because time has passed."""
        if self.current is not None:
            self.current.finish_times = None

    def replay_task_for(self, worker: Worker, workers: Workers) -> Microbatches | None:
        """Return the microbatches of the previous step that a worker must recompute, or None.

        Replays alternate with regular tasks: if no slice lost the previous step, its weights are
        no longer available and the replay can never succeed.
        """
        if self.previous is None or worker.id in self.replaying:
            self.replaying.discard(worker.id)
            return None
        self.previous.assign(workers)
        task = self.previous.task_for(worker.id)
        if task is not None:
            self.replaying.add(worker.id)
        return task

    def primary_lost(self, chain_version: int) -> None:
        """Recompute the microbatches that the failover to `chain_version` may have lost."""
        self.failover_version = chain_version
        for minibatch in filter(None, (self.previous, self.current)):
            minibatch.reset()

    def record(
        self, worker: Worker, step: int, index: int, sums: MetricSums, statistics: Statistics
    ) -> bool:
        """Record the result of a microbatch; return True if it completes the open step.

        Duplicates and results for closed steps are not counted.

        Raises:
            BadMessage: The open step has no microbatch with that index and size.
        """
        self.record_replayed(step, index, sums)
        if step != self.number:
            return False
        assert self.current is not None
        self.previous = None
        if not self.current.record(index, sums):
            return False
        statistics.pushes[0] += 1  # counted here: the shards' acks may arrive after the run ends
        worker.examples += sums.examples
        worker.step = step + 1
        return not self.current.missing

    def record_replayed(self, step: int, index: int, sums: MetricSums) -> None:
        """Record a recomputed microbatch of the previous step; other steps are ignored."""
        if self.previous is not None and step == self.previous.step:
            self.previous.record(index, sums)

    def close(self, statistics: Statistics, journal: Journal, now: float) -> None:
        """Count the open step, which the shards have applied, and advance the step number."""
        minibatch = self.current
        assert minibatch is not None
        results = [sums for sums in minibatch.results if sums is not None]
        self.last_sums = MetricSums()
        self.last_sums.add(*results)
        self.epoch_sums.add(*results)
        statistics.count_step(self.last_sums, len(minibatch.span), now)
        statistics.staleness.add(0)
        self.number += 1
        self.previous, self.current = minibatch, None
        if self.spec.uses_solver:
            # A solver reuses minibatches, whose sizes may differ by one, so count steps instead.
            epoch_done = statistics.steps % -(-self.spec.examples // self.spec.batch_size) == 0
        else:
            self.advance_minibatch()
            epoch_done = self.position == 0
        if epoch_done:
            statistics.count_epoch(self.epoch_sums, journal, now)
            self.epoch_sums = MetricSums()

    def advance_minibatch(self) -> None:
        """Move past the last closed step's minibatch, wrapping around to the next epoch."""
        if self.previous is not None:
            self.position = self.previous.span.stop
            if self.position >= self.spec.examples:
                self.position = 0
                self.epoch += 1

    def loss_of(self, step: int) -> tuple[int, float] | None:
        """Return (examples, loss sum) of `step` if it is the last closed step, else None."""
        return (self.last_sums.examples, self.last_sums.loss) if step == self.number - 1 else None

    def reclaim(self, peer: PeerId, workers: Workers) -> None:
        """Reassign a worker's unfinished microbatches to the other workers."""
        for minibatch in filter(None, (self.previous, self.current)):
            minibatch.reclaim(peer)
        if self.current is not None:
            self.current.assign(workers)

"""Training in bsp: the step, the microbatches of its minibatch, and the workers that compute them."""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Collection, Iterable
from heapq import heapify, heapreplace

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.speculation import Speculation
from paramserver.scheduler.state import MetricSums, Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.scheduler.workers import Workers
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.scheduler import Microbatches, MicrobatchSpan


class StepMicrobatches:
    """A step's minibatch, split into microbatches that are assigned to workers.

    The same microbatches go to the same workers in the same order, so the assignments of one step are the
    next one's while the workers stay. ``free`` has the microbatches that no worker has, in their order.
    """

    def __init__(self, number: int, epoch: int, span: Span, microbatches: int, steps: int) -> None:
        self.number = number
        self.epoch = epoch
        self.span = span
        self.steps = steps
        self._edges = span.edges(microbatches)
        self._results: list[MetricSums | None] = [None] * microbatches
        self._missing = microbatches
        self.free = list(range(microbatches))
        self._held: defaultdict[PeerId, list[int]] = defaultdict(list)
        self.speculation = Speculation()

    def __repr__(self) -> str:
        microbatches = len(self._results)
        return f"<StepMicrobatches of {self.span}: {microbatches - self._missing} of {microbatches} done>"

    def assign(self, workers: Iterable[PeerId]) -> None:
        """Give every free microbatch to one of the workers, evenly.

        If there are fewer microbatches than workers, the first workers get them.
        """
        active = list(workers)
        if not active:
            return
        free, self.free = self._undone(self.free), []
        if len(free) == len(self._results):
            count = len(active)
            share = max(len(free), count)
            for microbatch in free:
                self._held[active[microbatch * count // share]].append(microbatch)
            return
        loads = [(len(self._undone(self._held[who])), who) for who in active]
        heapify(loads)
        for microbatch in free:
            load, who = loads[0]
            heapreplace(loads, (load + 1, who))
            insort(self._held[who], microbatch)

    def take_from(self, worker: PeerId) -> None:
        """Take back the microbatches that a worker has not done."""
        self.free = sorted(self.free + self._undone(self._held.pop(worker, [])))

    def _undone(self, microbatches: Iterable[int]) -> list[int]:
        return [microbatch for microbatch in microbatches if self._results[microbatch] is None]

    def repeat(self) -> None:
        """Have all microbatches done again: by the workers that had them, or by others if these are gone."""
        held = {microbatch for microbatches in self._held.values() for microbatch in microbatches}
        self.free = sorted({*range(len(self._results))} - held)
        self._results = [None] * len(self._results)
        self._missing = len(self._results)

    def work_for(self, worker: PeerId) -> Microbatches | None:
        """Return a worker's microbatches that are not done, None if there are none."""
        found = [self._described(microbatch) for microbatch in self._undone(self._held[worker])]
        return self._work(found) if found else None

    def backup_task_for(
        self, worker: Worker, workers: Collection[Worker], now: float
    ) -> Microbatches | None:
        """Return a microbatch that an idle worker should do too, None if that would not help."""
        if not self.speculation.looked:
            held = {
                microbatch: who
                for who, microbatches in self._held.items()
                for microbatch in self._undone(microbatches)
            }
            self.speculation.look(held, self.number, workers, now)
        microbatch = self.speculation.choose(lambda one: self._results[one] is None, worker, now)
        if microbatch is None:
            return None
        return self._work([self._described(microbatch)])

    def _work(self, microbatches: list[MicrobatchSpan]) -> Microbatches:
        return Microbatches(self.number, self.epoch, microbatches, len(self.span), self.steps)

    def _described(self, microbatch: int) -> MicrobatchSpan:
        return MicrobatchSpan(microbatch, self._edges[microbatch], self._edges[microbatch + 1])

    def record(self, microbatch: int, sums: MetricSums) -> bool:
        """Record a microbatch's result; False if it is a repeat.

        Raises:
            BadMessage: it is no microbatch of this step.
        """
        known = 0 <= microbatch < len(self._results)
        if known and self._results[microbatch] is not None:
            return False
        if not known or sums.examples != self._edges[microbatch + 1] - self._edges[microbatch]:
            raise BadMessage(
                f"microbatch {microbatch} with {sums.examples} examples is not lent: {self!r}"
            )
        self._results[microbatch] = sums
        self._missing -= 1
        return True

    @property
    def closed(self) -> bool:
        """True if every microbatch is done."""
        return not self._missing

    def results(self) -> list[MetricSums]:
        """Return the results of the microbatches that are done, in microbatch order."""
        return [one for one in self._results if one is not None]


class BspStep:
    """Progress of a bsp run: the number of its step, and the position in its epoch.

    ``position`` counts the epoch's examples of closed steps, and ``epoch_sums`` sums over them.
    ``last_sums`` is that of the step that closed last.

    Until a step has all its microbatches, only the slice's primary holds them. If it dies, they are computed
    again. So are those of the step before, unless a report for the open step has proved that every
    slice finished it. Microbatches pushed before chain version ``kept_since`` but reported only now are not
    counted: they may be lost.
    """

    def __init__(self, spec: RunSpec, workers: Workers, statistics: Statistics) -> None:
        self._spec = spec
        self._workers = workers
        self._statistics = statistics
        self.number = 0
        self.kept_since = 0
        self.epoch = 0
        self.position = 0
        self.epoch_sums = MetricSums()
        self.last_sums = MetricSums()
        self._microbatches: StepMicrobatches | None = None
        self._before: StepMicrobatches | None = None
        self._repeating: set[PeerId] = set()

    def __repr__(self) -> str:
        return f"<BspStep {self.number}, epoch {self.epoch} at {self.position}: {self._microbatches!r}>"

    def open(self, stride: int) -> None:
        """Open the next step: it covers ``stride`` positions, or all that is left of the epoch."""
        stop = min(self.position + stride, self._spec.examples)
        microbatches = self._spec.table.microbatches
        steps = -(-(stop - self.position) * self._spec.local_steps // stride)
        self._microbatches = StepMicrobatches(
            self.number, self.epoch, Span(self.position, stop), microbatches, steps
        )
        self._assign()

    def _assign(self) -> None:
        """Assign the free microbatches to workers that bring their work."""
        if self._microbatches is not None:
            self._microbatches.assign(self._workers.reliable())

    def work_for(self, worker: Worker) -> Microbatches | None:
        """Return the microbatches that a worker has yet to do, None if there are none."""
        assert self._microbatches is not None
        if self._microbatches.free:
            self._assign()
        return self._microbatches.work_for(worker.id)

    def backup_task_for(self, worker: Worker, now: float) -> Microbatches | None:
        """Return a microbatch for a worker without any of its own, which another one does too; or None.

        It helps a solver, whose passes take long. A late worker gets one in any run.
        """
        if self._microbatches is None or (worker.late is None and not self._spec.uses_solver):
            return None
        return self._microbatches.backup_task_for(worker, self._workers.active.values(), now)

    def invalidate_estimates(self) -> None:
        """Estimate anew when microbatches will come."""
        if self._microbatches is not None:
            self._microbatches.speculation.forget()

    def replay_task_for(self, worker: Worker) -> Microbatches | None:
        """Return microbatches of the step before that a worker has to do again, None if there are none.

        It gets them every other time only, since its weights may be gone where they were not lost.
        """
        if self._before is None or worker.id in self._repeating:
            self._repeating.discard(worker.id)
            return None
        self._before.assign(self._workers.reliable() if self._before.free else ())
        found = self._before.work_for(worker.id)
        if found is not None:
            self._repeating.add(worker.id)
        return found

    def primary_lost(self, chain_version: int) -> None:
        """Have the microbatches done again that may have died with a primary before this chain version."""
        self.kept_since = chain_version
        for microbatches in (self._before, self._microbatches):
            if microbatches is not None:
                microbatches.repeat()

    def record(self, worker: Worker, step: int, microbatch: int, sums: MetricSums) -> bool:
        """Record a microbatch that a worker has done; True if it was the last one of the open step.

        A repeat, and a microbatch of a step that is closed, are passed over.

        Raises:
            BadMessage: it is no microbatch of the open step.
        """
        self.record_replayed(step, microbatch, sums)
        if step != self.number:
            return False
        assert self._microbatches is not None
        self._before = None
        if not self._microbatches.record(microbatch, sums):
            return False
        self._statistics.pushes[0] += 1  # the shards' answers may come after the run's end
        worker.examples += sums.examples
        worker.step = step + 1
        return self._microbatches.closed

    def record_replayed(self, step: int, microbatch: int, sums: MetricSums) -> None:
        """Record a microbatch of the step before, which had to be done again; others are passed over."""
        if self._before is not None and step == self._before.number:
            self._before.record(microbatch, sums)

    def close(self, now: float) -> None:
        """Count the open step, whose microbatches are in the weights, and go on to the next number."""
        microbatches, statistics = self._microbatches, self._statistics
        assert microbatches is not None
        results, total = microbatches.results(), MetricSums()
        total.add(*results)
        self.last_sums = total
        self.epoch_sums.add(*results)
        statistics.count_step(total, len(microbatches.span), now)
        statistics.staleness.add(0)
        self.number += 1
        self._before, self._microbatches = microbatches, None
        if (
            self._spec.uses_solver
        ):  # it stays with the minibatch, and some are smaller by an example
            is_over = statistics.steps % -(-self._spec.examples // self._spec.batch_size) == 0
        else:
            self._move_to(microbatches.span.stop)
            is_over = self.position == 0
        if is_over:
            statistics.count_epoch(self.epoch_sums, self._workers.journal, now)
            self.epoch_sums = MetricSums()

    def _move_to(self, position: int) -> None:
        """Go on in the epoch, or begin the next one at its end."""
        self.position = position
        if self.position >= self._spec.examples:
            self.position = 0
            self.epoch += 1

    def advance_minibatch(self) -> None:
        """Go on to the next minibatch: a solver stays with one for several steps."""
        if self._before is not None:
            self._move_to(self._before.span.stop)

    def found(self, step: int) -> tuple[int, float] | None:
        """Return examples and loss of the step that closed last; None if it is another."""
        if step != self.number - 1:
            return None
        return self.last_sums.examples, self.last_sums.loss

    def take_from(self, worker: PeerId) -> None:
        """Assign what a worker has not done to the others."""
        for microbatches in (self._before, self._microbatches):
            if microbatches is not None:
                microbatches.take_from(worker)
        self._assign()

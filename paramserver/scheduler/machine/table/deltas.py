"""Assigns the deltas of an SSP or ASP run, times them, and says if more workers will not pay.

Each assignment is one delta. `paramserver.scheduler.dispatch.local_steps` chooses the run's number of
local steps, and `paramserver.scheduler.dispatch.deltas` departs from it near a barrier.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from paramserver.base import STRAGGLER_FACTOR, PeerId
from paramserver.config import MIN_LOCAL_STEPS
from paramserver.scheduler.advice import ASYNC_SPEEDUP, StepsLimit, waiting_advice
from paramserver.scheduler.dispatch.deltas import SLOW_FACTOR, InFlight, Unassigned, size_delta
from paramserver.scheduler.dispatch.local_steps import computing_share, most_steps
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.machine.table.suspects import histories_for
from paramserver.scheduler.messages import TrainRange
from paramserver.scheduler.state.records import DeltaTiming, Worker

TIMING_LIFETIME = 10
"""How long a worker's times may keep it idle, in durations of its shortest delta.

It then trains one minibatch, because it may have been slow only for a moment.
"""
MIN_STEP_SECONDS = 1e-9
"""Stands in for a step that the clock could not resolve."""


def in_order(run: TableRun, idle: Iterable[PeerId], now: float) -> list[PeerId]:
    """Return the idle workers in the order in which they are offered a delta.

    A slow worker whose times have expired comes first, or the others would leave it nothing by which to
    measure it again. Then come the workers that have trained the most. If an epoch has fewer deltas
    than there are workers, the same workers thus get them in every epoch. If all took turns, the shards
    would divide each delta by their number, although few of them ever train at the same time.
    """
    steps = run.tuner.steps
    timings = [worker.timing for worker in run.workers.in_use if worker.timing is not None]
    slow = SLOW_FACTOR * min((timing.seconds(steps) for timing in timings), default=0.0)

    def rank(peer: PeerId) -> tuple[bool, int]:
        worker = run.workers.active[peer]
        timing = worker.timing
        is_due = timing is not None and now >= timing.expires_at and timing.seconds(steps) > slow
        return not is_due, -worker.examples

    return sorted(idle, key=rank)


def next_delta(run: TableRun, worker: Worker, now: float, *, stopping: bool) -> TrainRange | None:
    """Return an idle worker's next delta, or None if it must wait. If ``stopping``, none is new."""
    steps = _held_steps(run, worker)
    if not steps and not stopping and worker.suspicion is None:
        steps = _choose_steps(run, worker, now)
    if not steps or (histories := histories_for(run, worker)) is None:
        return None
    workers = run.workers.enabled_count
    stride = steps * run.batch_size
    task = run.ranges.task_for(worker, stride, workers, run.statistics, stopping=stopping)
    if task is None:
        return None
    return replace(task, local_steps=steps, workers=max(workers, 1), histories=histories)


def expected_seconds(run: TableRun, worker: Worker) -> float:
    """Return how long a worker's delta in progress should take, or 0 if it has none.

    For a worker that is not timed yet, the result lets each minibatch take the run's timeout.
    """
    steps = _held_steps(run, worker)
    if worker.timing is None:
        return steps * run.spec.timeout / STRAGGLER_FACTOR
    return worker.timing.seconds(steps) if steps else 0.0


def _held_steps(run: TableRun, worker: Worker) -> int:
    """Return the number of minibatches in a worker's delta in progress, or 0."""
    return sum(math.ceil(len(one.remaining) / run.batch_size) for one in worker.training)


def _choose_steps(run: TableRun, worker: Worker, now: float) -> int:
    """Return the number of minibatches in a worker's new delta, or 0 to withhold it."""
    spec = run.spec
    timing = worker.timing
    peers = [one for one in run.workers.in_use if one is not worker and one.suspicion is None]
    if timing is None:  # others could wait long for it at the first validation
        return 1 if peers and spec.validation_examples else spec.local_steps
    others = []
    for peer in peers:
        elapsed = 0.0 if peer.assigned_at is None else now - peer.assigned_at
        others.append(InFlight(peer.timing or timing, _held_steps(run, peer), elapsed))
    examples = run.ranges.in_next_range(), run.ranges.until_barrier(run.statistics.epochs_done)
    unassigned = Unassigned(*(math.ceil(count / run.batch_size) for count in examples))
    steps = size_delta(timing, others, unassigned, run.tuner.steps, is_auto=spec.auto_local_steps)
    if spec.auto_local_steps:  # a longer call of the device would count as a hang
        steps = min(steps, max(timing.steps_within(spec.progress_timeout / 2), spec.local_steps))
    return max(steps, 1) if now >= timing.expires_at else steps


def record_delta(run: TableRun, worker: Worker, compute: float, now: float) -> None:
    """Time the delta that a worker is reporting, on which it has computed for ``compute`` seconds.

    A worker's first delta includes the compilation of kernels. Its times therefore never keep the
    worker idle, and do not count toward the number of local steps.
    """
    steps = _held_steps(run, worker)
    if not steps or worker.assigned_at is None:
        return
    step = max(compute / steps, MIN_STEP_SECONDS)
    exchange = max(now - worker.assigned_at - compute, 0.0)
    is_first = worker.timing is None
    lifetime = 0.0 if is_first else TIMING_LIFETIME * (step + exchange)
    worker.timing = DeltaTiming(step, exchange, now + lifetime)
    if run.idle:  # a worker that was withheld may be the fastest now
        run.needs_scheduling = True
    workers = max(run.workers.enabled_count, 1)
    if not is_first and (median := run.tuner.measure(exchange / step, workers)) is not None:
        _review(run, median, _limit(run, step, workers), now)


def _limit(run: TableRun, step_seconds: float, workers: int) -> StepsLimit:
    """Return the most local steps that the run allows each of its ``workers``, and why."""
    spec = run.spec
    if not spec.auto_local_steps:
        return StepsLimit(spec.local_steps, "train.local_steps")
    epoch = math.ceil(spec.examples / run.batch_size)
    steps: float = epoch * len(spec.stage_epochs(run.statistics.epochs_done)) / workers
    if spec.early_stopping.max_seconds is not None:
        steps = min(steps, spec.early_stopping.max_seconds / step_seconds)
    limits = [
        StepsLimit(most_steps(steps), "the run's length"),
        StepsLimit(epoch, "an epoch's length"),
    ]
    if spec.validation_examples:
        limits.append(StepsLimit(math.ceil(epoch / workers), "the validation after each epoch"))
    limit = min(limits)
    return limit._replace(steps=max(limit.steps, MIN_LOCAL_STEPS))


def _review(run: TableRun, exchange: float, limit: StepsLimit, now: float) -> None:
    """Adapt the local steps to exchanges that last ``exchange`` steps, and tell the user."""
    tuner = run.tuner
    if run.spec.auto_local_steps:
        if not tuner.adapt(exchange, limit.steps):
            return
        if tuner.is_news():
            run.journal.record_local_steps(tuner.steps, computing_share(exchange, tuner.steps), now)
    computing = computing_share(exchange, limit.steps)
    is_no_sooner = computing * ASYNC_SPEEDUP < 1
    if is_no_sooner and run.workers.enabled_count > 1 and not run.has_advised:
        run.has_advised = True
        hosts = len({worker.host for worker in run.workers.in_use})
        run.journal.record_hint(waiting_advice(run.spec, computing, limit, hosts), now)

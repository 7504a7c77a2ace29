"""Speculative execution: an idle worker duplicates a microbatch that another worker is slow on.

The first result wins, so one slow machine barely delays a solver's pass over the data (Dean et al.
2012, Sandblaster; Dean and Ghemawat 2004, backup tasks).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from paramserver.base.identity import PeerId
from paramserver.scheduler.state import Worker

MIN_SPEEDUP = 1.5
"""A microbatch is duplicated if an idle worker is expected to finish it this many times sooner."""


def estimate_finish_times(
    pending: Mapping[int, PeerId], step: int, workers: Collection[Worker], now: float
) -> list[tuple[float, int]]:
    """Estimate when each unfinished microbatch of `step` will be reported.

    Args:
        pending: The worker assigned to each unfinished microbatch.
        step: The open BSP step.
        workers: All active workers.
        now: Current time in seconds.

    Returns:
        Sorted (finish time, microbatch) pairs. Workers compute their microbatches in order, so the
        last pair is the best candidate for a backup task.
    """
    busy = {worker.id for worker in workers if worker.task is not None}
    # A busy worker that has not started this step may take forever; the others start now.
    ends = {index: math.inf if peer in busy else now for index, peer in pending.items()}
    fastest = min((w.push_seconds for w in workers if w.push_seconds is not None), default=0.0)
    for worker in workers:
        if worker.task is not None and worker.task.step == step:
            end = _finish_time(worker, len(worker.task.microbatches), fastest, now)
            ends |= {i: min(ends[i], end) for i, _, _ in worker.task.microbatches if i in ends}
    return sorted((end, index) for index, end in ends.items())


def should_duplicate(remaining: float, worker: Worker) -> bool:
    """Return True if idle `worker` should duplicate a microbatch due in `remaining` seconds.

    A straggler always does, so that it can prove that it has recovered.
    """
    return worker.straggling is not None or remaining > MIN_SPEEDUP * (worker.push_seconds or 0.0)


def _finish_time(worker: Worker, microbatches: int, default: float, now: float) -> float:
    """Estimate when a worker will report its current task.

    Each microbatch is assumed to take as long as the worker's previous ones, or `default` seconds
    if there were none. A worker that is overdue by t seconds is assumed to need t more.
    """
    start = now if worker.assigned_at is None else worker.assigned_at
    end = start + microbatches * (default if worker.push_seconds is None else worker.push_seconds)
    return now + abs(end - now)

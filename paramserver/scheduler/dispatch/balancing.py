"""Load balancing: how many microbatches of a BSP step each worker gets, by its measured speed.

A step lasts as long as its slowest worker needs, so the shares minimize that makespan. For
identical jobs on machines of different speeds, the greedy choice is optimal (Graham et al. 1979).

Measurements are noisy, so shares follow `Worker.planned_speed` rather than the newest measurement.
Workers count as equal until `paramserver.scheduler.machine.review` finds a lasting difference.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from heapq import heapify, heapreplace
from statistics import median_low
from typing import NamedTuple

from paramserver.scheduler.messages import Speed
from paramserver.scheduler.state.records import Worker

TOLERANCE = 0.04
"""Workers get equal shares unless unequal ones would shorten a step by more than this fraction."""
TOLERANCE_SECONDS = 0.0005
"""The seconds that unequal shares must save per step, in addition to `TOLERANCE`."""
TRANSFER_NOISE = 8
"""Transfer times within this factor of the median count as equal to it.

A push is timed without its wait for other workers, during which some of its slices travel. So among
equal links, that of the worker that waits longest can seem five times as fast, for many steps.
"""
CLEARLY_SLOWER = 1.5
"""A worker that is slower by this factor is unlikely to be so by chance, so the scheduler reduces its
share after fewer measurements.
"""
FINE_MICROBATCHES_PER_WORKER = 8
"""With this many microbatches for each worker, shares can follow any speeds closely enough."""
SPLIT_OVERHEAD = 0.05
"""The fraction by which a step is assumed to get longer whenever a worker's share is split into twice
as many microbatches. Small microbatches compute less efficiently than `Speed` predicts.
"""


class Shares(NamedTuple):
    """The number of microbatches of each worker, and the predicted seconds of a step."""

    counts: list[int]
    seconds: float


def planned_shares(workers: Sequence[Worker], microbatches: int, examples: float) -> list[int]:
    """Return how many of a step's microbatches each worker gets, according to `planned_speeds`.

    Each microbatch has `examples` examples. If no worker has a planned speed, the shares are equal.
    """
    if not any(worker.planned_speed for worker in workers):
        return equal_shares(len(workers), microbatches)
    return balance(planned_speeds(workers), microbatches, examples).counts


def planned_speeds(workers: Sequence[Worker]) -> list[Speed]:
    """Return the speed that the scheduler assumes for each worker when it divides a step.

    That is `Worker.planned_speed`, which changes only after a lasting difference was measured. A worker
    without one gets the median of the others.
    """
    typical = median_low([w.planned_speed for w in workers if w.planned_speed] or [Speed()])
    return [worker.planned_speed or typical for worker in workers]


def measured_speeds(workers: Sequence[Worker]) -> list[Speed]:
    """Return each worker's most recently measured speed.

    A worker that has not been measured for enough steps yet (see `Speed.warm`) gets the median speed.
    """
    known = [worker.speed for worker in workers if worker.speed is not None]
    typical = median_low([speed for speed in known if speed.warm] or known or [Speed()])
    return [w.speed if w.speed and w.speed.warm else typical for w in workers]


def plan_calibrated(worker: Worker, others: Sequence[Worker], examples: float) -> None:
    """Update `Worker.planned_speed` of an idle worker whose speed has just been measured.

    If the worker is about as fast as the others, its planned speed is cleared, so that it gets a
    typical share of each step. The same happens to a worker that is new or has become much faster,
    unless it is still `CLEARLY_SLOWER` than the others; then its measured speed is used. In all other
    cases nothing changes until `review_speed` runs.

    Args:
        worker: The worker that was calibrated.
        others: The other workers that may get microbatches; at least one.
        examples: The examples per step of an equal share.
    """
    assert worker.speed is not None
    typical = median_low(measured_speeds(others))
    own, usual = finish_times([worker.speed, typical], [1, 1], examples)
    planned = worker.planned_speed
    is_new = planned is None or planned.example > CLEARLY_SLOWER * worker.speed.example
    if not typical.example or _is_close(own, usual * (CLEARLY_SLOWER if is_new else 1)):
        worker.planned_speed = None
    elif is_new:
        worker.planned_speed = worker.speed
        for other in others:
            other.planned_speed = other.planned_speed or typical


def equal_shares(workers: int, microbatches: int) -> list[int]:
    """Divide microbatches as evenly as possible. If there are too few, the first workers get them."""
    each, rest = divmod(microbatches, workers)
    larger = [each + 1] * rest
    smaller = [each] * (workers - rest)
    return smaller + larger if each else larger + smaller


def balance(speeds: Sequence[Speed], microbatches: int, examples: float) -> Shares:
    """Divide microbatches among workers. A worker that would only delay the step gets none.

    Args:
        speeds: The speed of each worker; at least one. Ties go to the earlier worker.
        microbatches: The number of microbatches to divide.
        examples: Examples per microbatch.
    """
    counts = equal_shares(len(speeds), microbatches)
    speeds = _without_noise(speeds)
    # Equal shares are preferred, because measurements are noisy, and they tend to need fewer subtrees.
    equal = Shares(counts, max(finish_times(speeds, counts, examples)))
    # Some worker gets at least the largest equal share, so the search is needless for similar workers.
    if _is_close(equal.seconds, max(counts) * min(speeds).example * examples):
        return equal
    counts = [0] * len(speeds)
    ends = [(s.example * examples + 2 * s.transfer, index) for index, s in enumerate(speeds)]
    heapify(ends)
    for _ in range(microbatches):
        end, index = ends[0]
        counts[index] += 1
        heapreplace(ends, (end + speeds[index].example * examples, index))
    best = Shares(counts, max(finish_times(speeds, counts, examples)))
    return equal if _is_close(equal.seconds, best.seconds) else best


def suggest_microbatches(speeds: Sequence[Speed], examples: int, current: int, limit: int) -> int:
    """Return a number of microbatches that suits the workers' speeds.

    The candidates give one microbatch to each worker that is worth waiting for, to a typical worker, or
    to the slowest worker, or they divide the step finely. The current number stays if it is about as
    good as any of them, and otherwise the smallest such candidate wins. For example, speeds of 2:1 get
    3 microbatches, and speeds of 5:5:1 get 2, which leaves out the slow worker.

    Args:
        speeds: The speed of each worker; at least one, and none with a compute time of 0.
        examples: Examples per step.
        current: The number of microbatches that a step has now.
        limit: The most microbatches that a step can have.
    """

    def seconds(count: int) -> float:
        shares = balance(speeds, count, examples / count)
        return shares.seconds * (1 + SPLIT_OVERHEAD * math.log2(max(shares.counts)))

    times = sorted(speed.example for speed in speeds)
    fine = min(1 << (FINE_MICROBATCHES_PER_WORKER * len(speeds) - 1).bit_length(), limit)
    fastest = min(range(1, len(times) + 1), key=lambda count: times[count - 1] / count)
    units = median_low(times), times[-1]
    coarse = [sum(round(min(unit / time, fine)) for time in times) for unit in units]
    counts = sorted({min(count, fine) for count in (fastest, *coarse, fine)})
    costs = {count: seconds(count) for count in (current, *counts)}
    return next(count for count, cost in costs.items() if _is_close(cost, min(costs.values())))


def _is_close(seconds: float, best: float) -> bool:
    return seconds <= best * (1 + TOLERANCE) + TOLERANCE_SECONDS


def _without_noise(speeds: Sequence[Speed]) -> list[Speed]:
    usual = median_low([speed.transfer for speed in speeds])
    low = usual / TRANSFER_NOISE
    high = usual * TRANSFER_NOISE
    return [s._replace(transfer=usual) if low < s.transfer < high else s for s in speeds]


def finish_times(speeds: Sequence[Speed], counts: Sequence[int], examples: float) -> list[float]:
    """Predict the seconds that each worker needs for its `counts[i]` microbatches of a BSP step.

    A worker pulls the weights once, and pushes about one subtree for each set bit in its count of
    microbatches.
    """
    return [
        count and count * speed.example * examples + (count.bit_count() + 1) * speed.transfer
        for speed, count in zip(_without_noise(speeds), counts, strict=True)
    ]

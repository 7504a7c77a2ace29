"""Sizes a worker's next delta, so that no worker holds up the others at a barrier. No I/O.

A *barrier* is a point that all workers must reach before any goes on: a validation, a new stage of
pretraining, or the end of the run. From each worker's last delta, the scheduler estimates when they
would reach it together. A delta has the run's number of local steps, with two exceptions:

- If that number is automatic, the delta is fitted to the worker's share of the remaining minibatches,
  or to the rest of the epoch if that is less, so that no short remainder costs an exchange of its own.
- A slow worker's delta is cut to what it can finish in time, which may be nothing.

For example, an epoch has 50 minibatches, and three fast workers have a fourth beside them that is 20
times slower. They get 17, 17 and 16 minibatches, and the fourth gets none. Ten of them would have made
the epoch twelve times as long.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.config import MIN_LOCAL_STEPS
from paramserver.scheduler.state.records import DeltaTiming

SLOW_FACTOR = 1.5
"""A worker counts as slow if a delta takes it this many times as long as the fastest worker."""


class InFlight(NamedTuple):
    """A worker's speed, and its delta in progress.

    Attributes:
        timing: The times of its last delta.
        steps: The minibatches of the delta in progress; 0 if it is idle.
        elapsed: The seconds that it has spent on them.
    """

    timing: DeltaTiming
    steps: int = 0
    elapsed: float = 0.0


class Unassigned(NamedTuple):
    """The minibatches that no worker has yet.

    Attributes:
        consecutive: Those that one delta could cover, which is usually the rest of the epoch.
        before_barrier: All that come before the next barrier.
    """

    consecutive: int
    before_barrier: int


def size_delta(
    timing: DeltaTiming,
    others: Sequence[InFlight],
    unassigned: Unassigned,
    steps: int,
    *,
    is_auto: bool,
) -> int:
    """Return the number of minibatches in an idle worker's next delta, or 0 to withhold it.

    The fastest worker always gets a delta, so the barrier is always reached.

    Args:
        timing: The times of the worker's last delta.
        others: The other workers.
        unassigned: The minibatches that are left.
        steps: The run's number of local steps.
        is_auto: False if the user has set that number.
    """
    everyone = [InFlight(timing), *others]
    speeds = [steps / one.timing.seconds(steps) for one in everyone]
    unfinished = sum(
        max(one.steps - speed * one.elapsed, 0.0)
        for one, speed in zip(everyone, speeds, strict=True)
    )
    until_barrier = (unassigned.before_barrier + unfinished) / sum(speeds)
    if is_auto:
        share = math.ceil(until_barrier * speeds[0])
        steps = _fit_to_share(steps, min(share, unassigned.consecutive))
    steps = min(steps, unassigned.consecutive, unassigned.before_barrier)
    fastest = min(one.timing.seconds(steps) for one in everyone)
    if timing.seconds(steps) <= SLOW_FACTOR * fastest:
        return steps
    return min(steps, timing.steps_within(max(until_barrier, fastest)))


def _fit_to_share(steps: int, share: int) -> int:
    """Return a length near ``steps`` that divides ``share`` minibatches without a short remainder."""
    deltas, remainder = divmod(share, steps)
    return steps + remainder // deltas if deltas else max(share, MIN_LOCAL_STEPS)

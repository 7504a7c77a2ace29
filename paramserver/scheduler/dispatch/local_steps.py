"""Limits the local steps between two exchanges of a weight, in ASP and in scripts. No I/O.

A longer delta learns less from an example. So a worker waits for a slow link, rather than let its
cycles grow until the run has fewer than `ENOUGH_CYCLES` of them.
"""

from __future__ import annotations

from paramserver.config import MAX_LOCAL_STEPS, MIN_LOCAL_STEPS
from paramserver.scheduler.advice import ENOUGH_CYCLES


def most_steps(steps_per_worker: float) -> int:
    """Return the most local steps that leave enough exchanges in ``steps_per_worker`` steps."""
    return int(min(max(steps_per_worker / ENOUGH_CYCLES, MIN_LOCAL_STEPS), MAX_LOCAL_STEPS))

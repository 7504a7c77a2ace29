"""Tells the user where a run's time went, and warns of a DiLoCo run with too few rounds."""

from __future__ import annotations

import math

from paramserver.base import pluralize
from paramserver.monitor import format_shares
from paramserver.scheduler import TimeDocument

MIN_SECONDS = 60.0
"""A run that is shorter than this gets no advice, because warming up distorts its timings."""
MIN_ROUNDS = 12
ENOUGH_ROUNDS = 24
"""The fewest rounds that a run should have. The outer optimizer's momentum needs dozens."""
LOCAL_STEPS = (10, 20, 30, 50, 75, 100, 150, 200, 300, 500)
"""The numbers of local steps to consider. Douillard et al. (2023) use up to 500."""


def explain_speed(time: TimeDocument, seconds: float) -> str | None:
    """Say where the workers' time went.

    Args:
        time: The time breakdown, summed over all workers.
        seconds: For how long the run has trained.

    Returns:
        A line such as "the workers' time: 30 % compute, 62 % network, 8 % waiting", or None if the
        run was short or no time was reported.
    """
    if seconds < MIN_SECONDS or not any(time.values()):
        return None
    return f"the workers' time: {', '.join(format_shares(time))}"


def check_rounds(steps: int, local_steps: int, workers: int, validations: int) -> list[str]:
    """Return a warning if a DiLoCo run is too short for its outer optimizer.

    Args:
        steps: The total number of minibatches in the run, over all workers.
        local_steps: The number of steps that a worker takes in one round.
        workers: The number of workers with which the run starts.
        validations: The number of validations in the run, each of which ends a round early.
    """
    parts = max(validations, 1)
    rounds = parts * math.ceil(steps / (parts * workers * local_steps))
    if rounds >= MIN_ROUNDS or local_steps == 1:
        return []
    allowed = [n for n in LOCAL_STEPS if n * workers * ENOUGH_ROUNDS <= steps]
    fewer = [f"--set train.local_steps={n}, or " for n in allowed]
    return [
        f"{pluralize(steps, 'step')} on {pluralize(workers, 'worker')} make about "
        f"{pluralize(rounds, 'round')}, but DiLoCo needs dozens: "
        f"{fewer[-1] if fewer else ''}train for more epochs"
    ]

"""The settings that hints, warnings and error messages suggest."""

from __future__ import annotations

import math

from paramserver.base import pluralize
from paramserver.config import TableRunSpec

MIN_ROUNDS = 12
"""The number of rounds below which a DiLoCo run gets a warning."""
ENOUGH_ROUNDS = 24
"""The fewest rounds that an advised setting leaves. The outer optimizer's momentum needs dozens."""
LOCAL_STEPS = (10, 20, 30, 50, 75, 100, 150, 200, 300, 500)
"""The numbers of local steps to consider. Douillard et al. (2023) use up to 500."""


def microbatches_option(count: int | None = None) -> str:
    """Return how the user sets a script's microbatches per step, with the value ``count`` if given."""
    if count is None:
        return "the `microbatches=` argument or `--microbatches`"
    return f"`microbatches={count}` or `--microbatches {count}`"


def learning_rate_key(*, pretraining: bool) -> str:
    """Return the recipe's key for the learning rate of pretraining, or of the whole model."""
    return "pretrain.learning_rate" if pretraining else "train.learning_rate"


def stale_gradient_advice(spec: TableRunSpec) -> str:
    """Return the end of the message of a run that has diverged; empty unless gradients are stale."""
    if spec.table.consistency == "bsp" or spec.local_optimizer is not None:
        return ""
    remedy = "--consistency bsp"
    if not spec.table.rows:
        remedy += f", or with --consistency {spec.table.consistency} --set mode=delta"
    return f"; or avoid stale gradients, in a new run with {remedy}"


def most_local_steps(steps: float) -> int | None:
    """Return the most local steps that leave DiLoCo enough rounds, if each worker takes ``steps``."""
    return max((count for count in LOCAL_STEPS if count * ENOUGH_ROUNDS <= steps), default=None)


def check_pushes(steps: int, local_steps: int, workers: int) -> list[str]:
    """Return a warning if a validated epoch of ``steps`` minibatches has fewer deltas than workers."""
    pushes = math.ceil(steps / local_steps)
    if pushes >= workers or local_steps == 1:
        return []
    return [
        f"only {pushes} of {workers} workers can train between two validations, because an epoch has "
        f"{pluralize(steps, 'step')}: use fewer workers, or --set "
        f"train.local_steps={max(steps // workers, 1)}"
    ]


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
    remedy = "train for more epochs"
    fewer = most_local_steps(steps / workers)
    if fewer is not None:
        remedy = f"--set train.local_steps={fewer}, or {remedy}"
    return [
        f"{pluralize(steps, 'step')} on {pluralize(workers, 'worker')} make about "
        f"{pluralize(rounds, 'round')}, but DiLoCo needs dozens: {remedy}"
    ]

"""The settings that hints, warnings and error messages suggest."""

from __future__ import annotations

import math
from typing import NamedTuple

from paramserver.base import pluralize
from paramserver.config import MIN_LOCAL_STEPS, RECIPE_TASK, CosineDecay, Optimizer, TableRunSpec

MIN_ROUNDS = 12
"""The number of rounds below which a DiLoCo run gets a warning."""
ENOUGH_ROUNDS = 24
"""The fewest rounds, or deltas per worker, that an advised or automatic number of local steps leaves.

The outer optimizer's momentum needs dozens, and so does the look-ahead of deltas.
"""
ASYNC_SPEEDUP = 2
"""How many times as fast as one worker four or more asynchronous workers learn, if they never wait."""
LOCAL_STEPS = (10, 20, 30, 50, 75, 100, 150, 200, 300, 500)
"""The numbers of local steps to consider. Douillard et al. (2023) use up to 500."""


def microbatches_option(count: int | None = None) -> str:
    """Return how the user sets a script's microbatches per step, with the value ``count`` if given."""
    if count is None:
        return "the `microbatches=` argument or `--microbatches`"
    return f"`microbatches={count}` or `--microbatches {count}`"


def learning_rate_key(spec: TableRunSpec, *, pretraining: bool) -> str:
    """Return the recipe's key for the learning rate of pretraining, or of the whole model.

    A custom task has no recipe, so it gets plain words.
    """
    if spec.task != RECIPE_TASK:
        return "the learning rate"
    return "pretrain.learning_rate" if pretraining else "train.learning_rate"


def stale_gradient_advice(spec: TableRunSpec) -> str:
    """Return the end of the message of a run that has diverged; empty unless gradients are stale."""
    if spec.table.consistency == "bsp" or spec.local_optimizer is not None:
        return ""
    if spec.task != RECIPE_TASK:
        return "; or avoid stale gradients, with BSP or with local steps"
    remedy = "--consistency bsp"
    if not spec.table.rows:
        remedy += f", or with --consistency {spec.table.consistency} --set mode=delta"
    return f"; or avoid stale gradients, in a new run with {remedy}"


def most_local_steps(steps: float) -> int | None:
    """Return the most local steps that leave DiLoCo enough rounds, if each worker takes ``steps``."""
    return max((count for count in LOCAL_STEPS if count * ENOUGH_ROUNDS <= steps), default=None)


def epochs_factor(workers: int, minibatches: int, *, validates: bool) -> float:
    """Return how many times one worker's epochs asynchronous ``workers`` need for the same quality.

    If a run ``validates``, only those workers count for which the ``minibatches`` of an epoch suffice.
    """
    if validates:
        workers = min(workers, math.ceil(minibatches / MIN_LOCAL_STEPS))
    return max(workers / ASYNC_SPEEDUP, 1.0)


def check_epochs(spec: TableRunSpec) -> list[str]:
    """Return a warning if a run's asynchronous workers need twice the epochs that it was tuned for."""
    workers = min(spec.workers, spec.max_workers or spec.workers)
    minibatches = math.ceil(spec.examples / spec.batch_size)
    needed, tuned = (
        epochs_factor(count, minibatches, validates=spec.validation_examples > 0)
        for count in (workers, spec.tuned_for_workers)
    )
    factor = needed / tuned
    if not spec.has_async_deltas or factor < 2:
        return []
    warning = (
        f"{workers} asynchronous workers need about {factor:.2g} times as many epochs as "
        f"{pluralize(spec.tuned_for_workers, 'worker')} for the same quality"
    )
    if spec.task != RECIPE_TASK:
        return [warning]
    epochs = math.ceil(factor * (spec.epochs - spec.pretraining_epochs))
    options = [f"--epochs {epochs}", *_stretch_options(spec.optimizer, factor)]
    return [
        f"{warning}: unless the epochs allow for that, use {' '.join(options)}; "
        f"--set train.tuned_for_workers={workers} says that they do"
    ]


def _stretch_options(optimizer: Optimizer, factor: float) -> list[str]:
    """Return the option that makes a recipe's learning rate schedule ``factor`` times as long."""
    rate = optimizer.learning_rate
    if isinstance(rate, float | int):
        return []
    if isinstance(rate, tuple):
        pairs = ",".join(f"[{round(factor * update)},{value:g}]" for update, value in rate)
        return [f"--set 'train.learning_rate=[{pairs}]'"]
    if isinstance(rate, CosineDecay):
        return [f"--set train.learning_rate.steps={round(factor * rate.steps)}"]
    return [f"--set train.learning_rate.every={round(factor * rate.every)}"]


class StepsLimit(NamedTuple):
    """The most local steps that a run allows, and what limits them."""

    steps: int
    cause: str


def waiting_advice(spec: TableRunSpec, computing: float, limit: StepsLimit, hosts: int) -> str:
    """Return what to change if workers compute for only a small share of their time at ``limit``."""
    remedies = []
    if not spec.auto_local_steps:
        longer = "auto" if spec.table.consistency == "asp" else 4 * limit.steps
        remedies.append(f"--local-steps {longer}")
    if hosts > 1 and spec.table.compression is None:
        remedies.append("--set train.compression=int8")
    remedies.append("one host" if hosts > 1 else "one worker")
    return (
        f"workers compute for only {computing:.0%} of their time, and {limit.cause} limits a delta to "
        f"{pluralize(limit.steps, 'step')}, so they may learn no sooner than one: "
        f"use {', or '.join(remedies)}"
    )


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
        remedy = f"--local-steps {fewer}, or {remedy}"
    return [
        f"{pluralize(steps, 'step')} on {pluralize(workers, 'worker')} make about "
        f"{pluralize(rounds, 'round')}, but DiLoCo needs dozens: {remedy}"
    ]

"""The settings that hints, warnings and error messages suggest."""

from __future__ import annotations

from paramserver.base import pluralize
from paramserver.config import RECIPE_TASK, TableRunSpec

ENOUGH_CYCLES = 24
"""The fewest cycles of a worker that an automatic number of local steps leaves.

With fewer, the workers drift so far apart that their mean learns much less.
"""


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


def surplus_advice(spec: TableRunSpec, batch_size: int, workers: int) -> str:
    """Return what to change if there are more ``workers`` than can share a batch."""
    needed = workers * spec.min_examples
    remedy = f"--set train.batch_size={needed}" if spec.task == RECIPE_TASK else f"one of {needed}"
    return (
        f"each worker needs {pluralize(spec.min_examples, 'example')} of a batch, so only "
        f"{spec.most_shares(batch_size)} of {workers} train at a time"
    ) + (f": {remedy} would use them all" if needed <= spec.examples else "")


def waiting_advice(spec: TableRunSpec, computing: float, steps: int, hosts: int) -> str:
    """Return what to change if workers compute little, although their cycles have ``steps``."""
    remedies = []
    cause = "the run's length"
    if not spec.auto_local_steps:
        cause = "train.local_steps"
        longer = "auto" if spec.table.consistency == "asp" else 4 * steps
        remedies.append(f"--local-steps {longer}")
    if hosts > 1 and spec.table.compression is None:
        remedies.append("--set train.compression=int2")
    remedies.append("one host" if hosts > 1 else "one worker")
    return (
        f"workers compute for only {computing:.0%} of their time, and {cause} limits a delta to "
        f"{pluralize(steps, 'step')}, so they may learn no sooner than one: "
        f"use {', or '.join(remedies)}"
    )

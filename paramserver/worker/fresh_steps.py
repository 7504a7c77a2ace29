"""Plans the local steps of a BSP push, which start with a fresh optimizer. No I/O."""

from __future__ import annotations

import math

from paramserver.config import Optimizer, TableRunSpec
from paramserver.training import OptimizerStep


def fresh_steps(
    spec: TableRunSpec, update: int, fixed_rate: float | None, count: int
) -> list[OptimizerStep]:
    """Return the ``count`` local steps of an ``update``, at its scheduled rate or a ``fixed_rate``.

    AdaGrad and RMSprop divide a step by the root of a sum of squares, which the reset empties. Their
    rate shrinks with that root, so each step is about as long as it would be without the reset. For
    example, AdaGrad's 101st step has one square instead of 101, and so takes a tenth of the rate.
    """
    optimizer = spec.optimizer
    rate, momentum, push = optimizer.hyperparameters_at(update, fixed_rate)
    earlier = (push - 1) * spec.local_steps
    steps = []
    for number in range(1, count + 1):
        kept = _squares(optimizer, number) / _squares(optimizer, earlier + number)
        steps.append(OptimizerStep(rate * math.sqrt(kept), momentum, number))
    return steps


def _squares(optimizer: Optimizer, steps: int) -> float:
    """Return the total weight of the squared gradients by whose root an optimizer divides a step."""
    if optimizer.name == "adagrad":
        return steps
    return 1 - optimizer.decay**steps if optimizer.name == "rmsprop" else 1.0

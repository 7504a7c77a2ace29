"""Local steps for tests that call a `Compute` or a `Learner` directly."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base.spans import Span
from paramserver.training.task import LocalSteps, OptimizerStep


def fresh_steps(count: int, rate: float, momentum: float | None = None) -> list[OptimizerStep]:
    """Return ``count`` steps at a constant rate, which start from zero optimizer state."""
    return [OptimizerStep(rate, momentum, number) for number in range(1, count + 1)]


def local_steps(
    epoch: int, batches: Sequence[Span], rate: float, momentum: float | None = None
) -> LocalSteps:
    """Return the `fresh_steps` on those of ``batches`` that are not empty."""
    batches = [span for span in batches if len(span)]
    return LocalSteps(epoch, batches, fresh_steps(len(batches), rate, momentum))

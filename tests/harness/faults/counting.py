"""A worker's arithmetic that counts: after a run the weights say how many updates were applied."""

from __future__ import annotations

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.training.task import WHOLE, Compute, Share, StepResult


class Counting:
    """Has a gradient of 1 for each example. SGD with rate 1 so takes 1 from each weight a step.

    All else is as in ``inner``.
    """

    def __init__(self, inner: Compute) -> None:
        self._size = len(inner.initial_weights(0))
        self.local, self.accrue = inner.local, inner.accrue
        self.evaluate, self.forget = inner.evaluate, inner.forget

    def initial_weights(self, seed: int) -> Floats:
        """Return zeros."""
        weights = aligned(self._size)
        weights[:] = 0
        return weights

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        share: Share = WHOLE,
    ) -> StepResult:
        """Write the number of examples to every element."""
        out[:] = np.float32(stop - start)
        return StepResult(stop - start, {"loss": 0.0})

"""A worker's arithmetic that counts: after a run the weights say how many updates were applied."""

from __future__ import annotations

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.training.task import FULL_BATCH, Compute, MicrobatchInfo, StepResult


class Counting:
    """Has a gradient of 1 for each example. SGD with rate 1 so takes 1 from each weight a step.

    All else is as in ``inner``.
    """

    def __init__(self, inner: Compute) -> None:
        self._size = len(inner.initial_weights(0))
        self.train_locally, self.accumulate = inner.train_locally, inner.accumulate
        self.evaluate, self.release_buffers = inner.evaluate, inner.release_buffers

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
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Write the number of examples to every element."""
        out[:] = np.float32(stop - start)
        return StepResult(stop - start, {"loss": 0.0})

"""A `Compute` whose weights count the updates that were applied."""

from __future__ import annotations

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.training.task import FULL_BATCH, Compute, MicrobatchInfo, StepResult


class Counting:
    """Returns a gradient of 1 per example, so SGD at rate 1 subtracts 1 from each weight per step.

    All other methods delegate to ``inner``.
    """

    def __init__(self, inner: Compute) -> None:
        self._size = len(inner.initial_weights(0))
        self.evaluate = inner.evaluate
        self.release_buffers = inner.release_buffers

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

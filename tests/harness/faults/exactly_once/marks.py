"""Encodes pushes in the weights, so that the weights show how often each push was applied.

Each push increments its own 3-bit counter in every part of the table. An element packs as many
counters as float32 can add exactly.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.config.spec.slicing import MIN_SLICE_BYTES

BITS = 3
"""Bits per counter."""
DIGITS = 24 // BITS
"""Counters per element: float32 represents all integers below 2^24."""
PARTS = 4
"""Number of parts of the table; each lies in different slices."""


class Marks:
    """The counters of ``pushes`` pushes in a zero-initialized table of ``size`` elements."""

    def __init__(self, pushes: int) -> None:
        self._pushes = pushes
        self._shape = PARTS, max(-(-pushes // DIGITS), MIN_SLICE_BYTES // 4)
        self.size = self._shape[0] * self._shape[1]

    def __repr__(self) -> str:
        return f"<Marks of {self._pushes} pushes in {self.size} elements>"

    def gradient(self, push: int) -> Floats:
        """Return the gradient that increments a push's counters under SGD with learning rate 1."""
        element, digit = divmod(push, DIGITS)
        gradient = np.zeros(self._shape, np.float32)
        gradient[:, element] = -(1 << BITS * digit)
        return gradient.reshape(-1)

    def counts(self, weights: Floats) -> npt.NDArray[Any]:
        """Return how often each push was applied to each part, with shape [PARTS, pushes]."""
        sums = weights.reshape(self._shape).astype(np.int64)
        digits = sums[:, :, None] >> BITS * np.arange(DIGITS) & (1 << BITS) - 1
        return digits.reshape(len(sums), -1)[:, : self._pushes]

"""Marks that pushes leave in the weights: they tell how often each push was applied.

A push has a digit of its own in every part of the table. An element holds the digits of several pushes,
as many as float32 adds up exactly.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.spec.slicing import MIN_SLICE_BYTES

BITS = 3
"""Of a digit: it counts up to seven."""
DIGITS = 24 // BITS
"""Of an element: float32 has all whole numbers below 2^24."""
PARTS = 4
"""Of the table; each has slices of its own."""


class Marks:
    """The marks of so many ``pushes``, in a table of ``size`` elements whose weights begin at zero."""

    def __init__(self, pushes: int) -> None:
        self._pushes = pushes
        self._shape = PARTS, max(-(-pushes // DIGITS), MIN_SLICE_BYTES // 4)
        self.size = self._shape[0] * self._shape[1]

    def __repr__(self) -> str:
        return f"<Marks of {self._pushes} pushes in {self.size} elements>"

    def gradient(self, push: int) -> Floats:
        """Return the gradient with which SGD of rate 1 adds a push's marks."""
        element, digit = divmod(push, DIGITS)
        gradient = np.zeros(self._shape, np.float32)
        gradient[:, element] = -(1 << BITS * digit)
        return gradient.reshape(-1)

    def counts(self, weights: Floats) -> npt.NDArray[Any]:
        """Return how often each part of the table (row) has each push (column)."""
        sums = weights.reshape(self._shape).astype(np.int64)
        digits = sums[:, :, None] >> BITS * np.arange(DIGITS) & (1 << BITS) - 1
        return digits.reshape(len(sums), -1)[:, : self._pushes]

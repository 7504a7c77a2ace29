"""Synthetic gradients that cost next to no CPU time, and that compress like those of distilgpt2.

The module imports nothing of paramserver, because the baselines' scripts use it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

COLUMNS = 1000
"""The period of the values' scales, which differ as those of a weight matrix's columns do."""
SHIFTS = 2048
"""The number of windows in the noise, which must exceed the number of examples in a step."""
MEDIAN_SCALE = 1e-3
SCALE_SPREAD = 1.3
"""The standard deviation of the scales' natural logarithms.

It is chosen so that a Huffman code of each value's top byte shrinks a gradient as much as it shrinks
that of the pretrained distilgpt2 on Shakespeare: to 0.856 in float32, and 0.71 in bfloat16.
That holds for sums of up to eight gradients too.
"""


class SyntheticGradients:
    """The gradients of a model with ``size`` weights, as a function of the step and the example.

    Each step assigns a random window ``W[i]`` of one array of noise to each index ``i``, and example
    ``i`` has the gradient ``W[i + 1] - W[i]``. The sum over the examples from ``a`` up to ``b`` is thus
    ``W[b] - W[a]``: one subtraction, however many they are. Any split of a batch gives the same total
    up to rounding, and no stretch of values repeats within a gradient.
    """

    def __init__(self, size: int) -> None:
        rng = np.random.default_rng(1)
        scales = MEDIAN_SCALE * rng.lognormal(0.0, SCALE_SPREAD, COLUMNS)
        noise = rng.standard_normal((size // COLUMNS + SHIFTS, COLUMNS), np.float32)
        noise *= scales.astype(np.float32)
        self._noise = noise.reshape(-1)
        self._size = size

    def sum(self, step: int, examples: Sequence[int]) -> NDArray[np.float32]:
        """Return a new array with the sum of the gradients of a step's ``examples``."""
        shifts = COLUMNS * np.random.default_rng(step).permutation(SHIFTS)

        def difference(consecutive: NDArray[np.int64]) -> NDArray[np.float32]:
            low, high = shifts[[consecutive[0], consecutive[-1] + 1]]
            return self._noise[high : high + self._size] - self._noise[low : low + self._size]

        first, *others = np.split(examples, np.flatnonzero(np.diff(examples) != 1) + 1)
        return sum(map(difference, others), difference(first))

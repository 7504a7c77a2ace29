"""Fast checks that float32 arrays are finite or far from overflow, and a guard against underflow."""

import math
from typing import NamedTuple

import numpy as np

BOUND = 2.0**36
"""The magnitude below which a value is called "bounded".

A few arithmetic operations on bounded values cannot overflow float32.
"""
TINY = np.float32(2.0**-100)
"""The magnitude below which `flush_tiny` zeroes a value. Subnormal numbers begin at 2^-126."""


def float_bits(value: float) -> int:
    """Return the bit pattern of a non-negative float32 as an integer.

    These integers have the same order as the floats, so magnitudes can be compared as integers.
    """
    return int(np.float32(value).view(np.uint32))


BOUND_BITS = float_bits(BOUND)
INFINITY_BITS = float_bits(np.inf)
"""The bit pattern of float32 infinity. Every NaN has a larger bit pattern."""

_BOUND_SQUARED = BOUND**2
_CHUNK = 65536
"""Elements per dot product, sized to fit a core's cache."""


def is_bounded(values: np.ndarray) -> bool:
    """Return True if every element of a 1-D float32 array is provably below `BOUND` in magnitude.

    Tests the sum of squares, which BLAS computes in a third of the time of a NumPy sum. The test is
    conservative: it may return False for values close to the bound.
    """
    if values.size <= _CHUNK:
        return float(np.vdot(values, values)) < _BOUND_SQUARED
    return all(
        is_bounded(values[start : start + _CHUNK]) for start in range(0, values.size, _CHUNK)
    )


def is_finite(values: np.ndarray) -> bool:
    """Return True if a 1-D float32 array contains neither NaN nor infinity."""
    return is_bounded(values) or bool(np.isfinite(values).all())


def flush_tiny(values: np.ndarray, threshold: np.float32 = TINY) -> np.ndarray:
    """Set the float32 values whose magnitude is below `threshold` to +0 in place, and return them.

    NaN is kept.
    """
    bits = values.view(np.uint32)
    bits *= ~(np.abs(values) < threshold)  # several times faster than assigning through a mask
    return values


def euclidean_norm(values: np.ndarray) -> float:
    """Return the L2 norm of a 1-D float32 array.

    Returns:
        The norm; NaN if an element is not finite, infinity if the squares overflow float32.
    """
    squares = 0.0
    for start in range(0, values.size, _CHUNK):
        chunk = values[start : start + _CHUNK]
        squares += float(np.vdot(chunk, chunk))
    if squares < math.inf:
        return math.sqrt(squares)
    return math.inf if np.isfinite(values).all() else math.nan


class ClipFactors(NamedTuple):
    """How a clipped step divides its gradient, and the excess of earlier ones.

    Attributes:
        kept: The part of the gradient that the step applies. The rest becomes the excess.
        released: The part of the earlier excess that it applies.
        retained: The part of the earlier excess that remains.
    """

    kept: float
    released: float
    retained: float


def clip_factors(norm: float, excess: float, limit: float, least: float) -> ClipFactors:
    """Clip a gradient to a ``limit``, and defer its excess to later steps.

    Dropping the excess would cost the examples whose gradients are large, such as those of a rare
    class. But it is stale, so it only fills the room that a later gradient leaves. The next clipped
    gradient replaces what is left of it. Where clips are frequent, they come from the worker's own
    overshooting, and a pile of their excess would cause ever more of that.

    Args:
        norm: The gradient's norm.
        excess: The norm of what is left of the last clipped gradient.
        limit: The norm to which the gradient is clipped.
        least: The smallest part of the gradient that is applied, whatever its norm.
    """
    if norm > limit:
        return ClipFactors(max(limit / norm, least), 0.0, 0.0)
    released = (limit - norm) / excess if norm + excess > limit else 1.0
    return ClipFactors(1.0, released, 1 - released)

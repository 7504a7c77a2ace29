"""The magnitude of float32 numbers: finite or not, and far from the limits or not."""

import math

import numpy as np

BOUND = 2.0**36
"""Numbers below this are called bounded: a few operations on them cannot overflow."""


def bits_of(value: float) -> int:
    """Return the bits of a float32 that is not negative: they are in the order of the numbers."""
    return int(np.float32(value).view(np.uint32))


BOUND_BITS = bits_of(BOUND)
INFINITY_BITS = bits_of(np.inf)
"""NaN's are larger."""

_SQUARE = BOUND**2
_PIECE = 65536
"""Elements in one product: they stay in a core's cache."""


def is_bounded(values: np.ndarray) -> bool:
    """Return True only if all ``values`` (float32, one dimension) are bounded.

    The sum of their squares proves it, which takes BLAS a third of the time that numpy needs for their
    sum. It proves nothing if it is beyond the square of the bound itself.
    """
    if values.size <= _PIECE:
        return float(np.vdot(values, values)) < _SQUARE
    return all(
        is_bounded(values[start : start + _PIECE]) for start in range(0, values.size, _PIECE)
    )


def is_finite(values: np.ndarray) -> bool:
    """Return True if all ``values`` (float32, one dimension) are finite."""
    return is_bounded(values) or bool(np.isfinite(values).all())


def euclidean_norm(values: np.ndarray) -> float:
    """Return the Euclidean norm of ``values`` (float32, one dimension), or NaN if one is not finite.

    It is infinite where their squares are beyond float32.
    """
    squares = 0.0
    for start in range(0, values.size, _PIECE):
        piece = values[start : start + _PIECE]
        squares += float(np.vdot(piece, piece))
    if squares < math.inf:
        return math.sqrt(squares)
    return math.inf if np.isfinite(values).all() else math.nan

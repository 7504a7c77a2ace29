"""Compares a device's results with those of the NumPy references, to detect faulty drivers."""

import math

import numpy as np


def relative_error(got: np.ndarray, expected: np.ndarray, floor: float = 0.0) -> float:
    """Return the L2 norm of ``got - expected``, divided by that of `expected` or by a larger `floor`.

    Elements for which the reference is NaN or infinite are ignored. Any other such element in `got`
    makes the error infinite.
    """
    finite = np.isfinite(expected)
    got, expected = got[finite].astype(np.float64), expected[finite].astype(np.float64)
    if not np.isfinite(got).all():
        return math.inf
    return float(np.linalg.norm(got - expected)) / max(
        float(np.linalg.norm(expected)), floor, 1e-30
    )

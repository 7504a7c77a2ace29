"""Check a reference's gradient by central differences in float64."""

from collections.abc import Callable

import numpy as np


def assert_gradient(
    loss: Callable[[], float], x: np.ndarray, gradient: np.ndarray, *, step: float = 1e-5
) -> None:
    """Compare `gradient` with central differences of `loss`, perturbing `x` in place."""
    assert x.dtype == gradient.dtype == np.float64
    differences = np.empty(x.shape)
    for index in np.ndindex(x.shape):
        original = x[index]
        x[index] = original + step
        above = loss()
        x[index] = original - step
        below = loss()
        x[index] = original
        differences[index] = (above - below) / (2 * step)
    scale = max(np.abs(differences).max(initial=0.0), 1e-3)
    assert np.abs(gradient - differences).max(initial=0.0) / scale < 1e-6

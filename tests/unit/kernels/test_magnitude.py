"""Finiteness and boundedness checks of float32 arrays."""

import math

import numpy as np
import pytest

from paramserver_kernels.engine.magnitude import (
    BOUND,
    BOUND_BITS,
    INFINITY_BITS,
    euclidean_norm,
    float_bits,
    is_bounded,
    is_finite,
)


@pytest.mark.parametrize("size", [1, 5000, 200_000])
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_single_non_finite_value_is_detected(size: int, bad: float) -> None:
    values = np.full(size, 3e38, np.float32)
    assert is_finite(values), "finite values whose squares overflow are still finite"
    values[size * 4 // 5] = bad
    assert not is_finite(values)
    values[:] = 1
    assert is_bounded(values)
    values[size * 4 // 5] = bad
    assert not is_bounded(values)


@pytest.mark.parametrize("size", [1, 5000, 200_000])
def test_norm_of_overflowing_and_non_finite_values(size: int) -> None:
    values = np.full(size, 2, np.float32)
    assert euclidean_norm(values) == pytest.approx(2 * size**0.5)
    values[size * 4 // 5] = 3e38
    assert euclidean_norm(values) == math.inf, "the square overflows float32"
    for bad in (np.nan, np.inf, -np.inf):
        values[size // 3] = bad
        assert math.isnan(euclidean_norm(values))


def test_is_bounded_threshold() -> None:
    for value in (BOUND / 2, -BOUND / 2, 1e-45, 0.0):
        assert is_bounded(np.array([value], np.float32))
    for value in (BOUND * 1.01, -BOUND * 1.01):
        assert not is_bounded(np.array([0, value], np.float32))


def test_float_bits_sort_like_magnitudes() -> None:
    magnitudes = [0.0, 1e-45, 1.0, BOUND, 3e38, np.inf]
    bits = [float_bits(value) for value in magnitudes]
    assert bits == sorted(bits)
    assert (bits[3], bits[5]) == (BOUND_BITS, INFINITY_BITS)
    assert float_bits(abs(np.float32(np.nan))) > INFINITY_BITS

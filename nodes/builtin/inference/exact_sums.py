"""Sums float64 values exactly, so that a sum does not depend on their order or partitioning.

Invariant: a model's metrics on given outputs are bit-identical however the rows are divided among
batches and workers. Early stopping and searches compare those metrics, so a difference in the last bit
could make the same run end differently on another cluster. Floating-point addition cannot guarantee
this, because it rounds after every step.

For example, take the values 1e16, 1 and 1. A worker that adds them from the left gets 1e16, since each
1 is rounded away. If a second worker adds the two ones first, the total is 1e16 + 2. Here every value
becomes a Python integer in units of 2**-FRACTION_BITS. Integers add exactly, so both divisions give
1e16 + 2, and a mean, the ratio of two such sums, is rounded only once.
"""

from __future__ import annotations

import numpy as np

from paramserver.base import Doubles, Floats

FRACTION_BITS = 1126
"""An exact sum is an integer multiple of 2**-FRACTION_BITS, which can represent any float64."""
_MANTISSA_BITS = 53
_DEKKER_SPLITTER = 2.0**27 + 1.0


def exact_sum(values: Doubles, weights: Floats | None = None) -> int:
    """Return the exact sum of finite values, times any weights, in units of 2**-FRACTION_BITS."""
    if weights is not None:  # the product of half a float64 and a float32 is exact
        return sum(exact_sum(half * weights) for half in _split(values))
    mantissas, exponents = np.frexp(values)
    integers = np.ldexp(mantissas, _MANTISSA_BITS).astype(np.int64)
    total = 0
    for exponent in np.unique(exponents).tolist():
        group = integers[exponents == exponent]
        # Sum the high and low 32 bits separately, so that 2**31 values cannot overflow int64.
        partial = (int((group >> 32).sum()) << 32) + int((group & 0xFFFFFFFF).sum())
        total += partial << (exponent + FRACTION_BITS - _MANTISSA_BITS)
    return total


def exact_sum_of_squares(values: Doubles, weights: Floats | None = None) -> int:
    """Return the exact sum of squares of finite values below 1e150, in units of 2**-FRACTION_BITS.

    Each square is split into its rounded value and its rounding error (Dekker 1971).
    """
    squares = values * values
    high, low = _split(values)
    error = ((high * high - squares) + 2.0 * high * low) + low * low
    return exact_sum(squares, weights) + exact_sum(error, weights)


def _split(values: Doubles) -> tuple[Doubles, Doubles]:
    """Split each value into two terms of at most 26 significant bits."""
    high = values * _DEKKER_SPLITTER
    high -= high - values
    return high, values - high

"""Sums of float64 numbers without rounding: the same for every order, and every split into parts."""

from __future__ import annotations

import numpy as np

from paramserver.base.arrays import Doubles

FRACTION_BITS = 1126
"""Binary places of an exact sum: a sum is a whole number of 2**-PLACES, and every float64 is one."""
_DIGITS = 53
_HALF = 2.0**27 + 1.0


def exact_sum(values: Doubles) -> int:
    """Return the sum of finite numbers, in units of 2**-PLACES."""
    mantissas, exponents = np.frexp(values)
    whole = np.ldexp(mantissas, _DIGITS).astype(np.int64)
    total = 0
    for exponent in np.unique(exponents).tolist():
        some = whole[exponents == exponent]
        # By halves: 2**31 whole ones would not fit into 64 bits.
        part = (int((some >> 32).sum()) << 32) + int((some & 0xFFFFFFFF).sum())
        total += part << (exponent + FRACTION_BITS - _DIGITS)
    return total


def exact_squares(values: Doubles) -> int:
    """Return the sum of the squares of finite numbers below 1e150, in units of 2**-PLACES.

    Each square is two numbers: the rounded one, and what rounding took (Dekker 1971).
    """
    squares = values * values
    high = values * _HALF
    high -= high - values
    low = values - high
    rest = ((high * high - squares) + 2.0 * high * low) + low * low
    return exact_sum(squares) + exact_sum(rest)


def mean(total: int, count: int) -> float:
    """Return an exact sum over ``count`` numbers as their mean, rounded once."""
    return total / (count << FRACTION_BITS)

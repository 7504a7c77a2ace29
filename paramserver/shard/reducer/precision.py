"""The types of a collective's arrays, and the conversions between them. No I/O.

All sums are float32. The total of a 16-bit array is multiplied by the step's factor and then rounded,
once, to the nearest value with ties to even. PyTorch and JAX round in the same way, so the bits do not
depend on whether a reducer or a sole worker has computed them.

NumPy lacks bfloat16, so an array of uint16 holds its bits. The conversions below are at least as fast
as those of the package ``ml_dtypes``.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.shard.reducer.messages import FloatType, Weighting
from paramserver_kernels.engine.magnitude import is_finite

Elements = npt.NDArray[Any]
"""A flat array of one of the `STORAGE_TYPES`."""
STORAGE_TYPES: dict[FloatType, np.dtype[Any]] = {
    "bfloat16": np.dtype(np.uint16),
    "float16": np.dtype(np.float16),
    "float32": np.dtype(np.float32),
}
"""The NumPy type that holds each type's elements. The narrow types come first."""


def factor_of(weightings: Collection[Weighting], default: float = 1.0) -> float:
    """Return the factor that turns the sum of a step's parts into their weighted mean.

    It is ``default`` if a loss is a sum, or nothing has any weight. The weights are added exactly, so
    the result does not depend on their order.
    """
    unit = min(one.unit for one in weightings)
    weight = math.fsum(weight for one in weightings for weight in one.weights)
    return unit / weight if unit and weight else default


def widen(values: Elements) -> Floats:
    """Return the same values as float32. A float32 array is returned as it is."""
    if values.dtype == np.uint16:
        bits: Elements = np.left_shift(values, 16, dtype=np.uint32)
        return bits.view(np.float32)
    return values.astype(np.float32, copy=False)


def round_into(out: Elements, values: Floats, factor: float | None = None) -> None:
    """Write ``values``, times ``factor`` if given, to ``out``. NaN and infinity pass through."""
    with np.errstate(all="ignore"):
        if factor is not None:
            # Adding zero turns -0.0 into 0.0. The sign would depend on where zeros were added.
            values = values + np.float32(0)
            values *= np.float32(factor)
        if out.dtype != np.uint16:
            out[:] = values
            return
    bits = values.view(np.uint32)
    rounded = bits >> 16
    rounded &= 1
    rounded += 0x7FFF
    rounded += bits
    rounded >>= 16
    out[:] = rounded
    if not is_finite(values):
        out[np.isnan(values)] = 0x7FC0  # the carry may have turned a NaN into a number


def all_finite(values: Elements) -> bool:
    """Return True if an array contains neither NaN nor infinity."""
    if values.dtype == np.float32:
        return is_finite(values)
    infinity = 0x7F80 if values.dtype == np.uint16 else 0x7C00
    largest_positive = int(values.view(np.int16).max(initial=0))
    largest_negative = int(values.view(np.uint16).max(initial=0)) - 0x8000
    return max(largest_positive, largest_negative) < infinity

"""Arrays of numbers in aligned memory, and the single numbers of array libraries."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]

ALIGNMENT = 128
"""Bytes."""


def aligned(count: int) -> Floats:
    """Return an uninitialized float32 array whose memory begins at a multiple of 128 bytes."""
    raw = np.empty(count * 4 + ALIGNMENT, dtype=np.uint8)
    skip = -raw.ctypes.data % ALIGNMENT
    return raw[skip : skip + count * 4].view(np.float32)


def to_scalar(value: Any) -> Any:
    """Return Python's number for a scalar or an array without dimensions; others stay as they are.

    numpy, PyTorch and JAX have such scalars.
    """
    return value.item() if getattr(value, "ndim", None) == 0 else value

"""Aligned float32 arrays, and conversion of array scalars to Python numbers."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]

ALIGNMENT = 128
"""Alignment of array memory, in bytes."""


def aligned(count: int) -> Floats:
    """Return an uninitialized float32 array of shape [count], aligned to `ALIGNMENT` bytes."""
    raw = np.empty(count * 4 + ALIGNMENT, dtype=np.uint8)
    skip = -raw.ctypes.data % ALIGNMENT
    return raw[skip : skip + count * 4].view(np.float32)


def to_scalar(value: Any) -> Any:
    """Convert a 0-d NumPy, PyTorch or JAX array to a Python number; return other values as is."""
    return value.item() if getattr(value, "ndim", None) == 0 else value

"""Aligned float32 arrays, and conversion of arrays to Python numbers and lists."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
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
    return np.frombuffer(raw, np.float32, count, -address_of(raw.data) % ALIGNMENT)


def address_of(memory: memoryview) -> int:
    """Return the memory address of the first byte of a buffer, which must be writable and not empty."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def to_scalar(value: Any) -> Any:
    """Convert a 0-d NumPy, PyTorch or JAX array to a Python number; return other values as is."""
    return value.item() if getattr(value, "ndim", None) == 0 else value


def to_builtin(value: Any) -> Any:
    """Return a copy of an option's value in which arrays are lists, and their scalars are Python's.

    This applies to anything with a ``tolist`` method, also inside dicts, lists and tuples.
    """
    if type(value) in (str, int, float, bool):  # the common case, for speed
        return value
    if isinstance(value, Mapping):
        return {to_builtin(key): to_builtin(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(to_builtin, value))
    return to_builtin(value.tolist()) if hasattr(value, "tolist") else value

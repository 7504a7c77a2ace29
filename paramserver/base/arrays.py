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
MIN_ALIGNED_SIZE = 1 << 12
"""The size, in elements, below which aligning an array takes longer than any pass over it."""


def aligned(count: int) -> Floats:
    """Return an uninitialized float32 array of shape [count], aligned to `ALIGNMENT` bytes."""
    raw = np.empty(count * 4 + ALIGNMENT, dtype=np.uint8)
    return np.frombuffer(raw, np.float32, count, -address_of(raw.data) % ALIGNMENT)


def uninitialized(count: int) -> Floats:
    """Return an array like `aligned`, for code that alignment only speeds up. A small one lacks it."""
    return np.empty(count, np.float32) if count < MIN_ALIGNED_SIZE else aligned(count)


def address_of(memory: memoryview) -> int:
    """Return the memory address of the first byte of a buffer, which must be writable and not empty."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def to_scalar(value: Any) -> Any:
    """Convert a 0-d NumPy, PyTorch or JAX array to a Python number; return other values as is."""
    return value.item() if getattr(value, "ndim", None) == 0 else value


def to_builtin(value: Any) -> Any:
    """Convert the arrays and NumPy scalars in a user's argument to Python lists and numbers.

    Anything with a ``tolist`` method is converted, also inside dicts, lists and tuples. The argument
    itself is not changed.
    """
    if type(value) in (str, int, float, bool):  # the common case, for speed
        return value
    if isinstance(value, Mapping):
        return {to_builtin(key): to_builtin(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(to_builtin, value))
    return to_builtin(value.tolist()) if hasattr(value, "tolist") else value


def numpy_dtype(name: str) -> np.dtype[Any]:
    """Return the dtype with this name. One that NumPy lacks, such as bfloat16, is the one of JAX."""
    try:
        return np.dtype(name)
    except TypeError:
        import ml_dtypes  # which takes over a second, so processes without such tensors avoid it

        dtype: np.dtype[Any] = np.dtype(getattr(ml_dtypes, name, name))
        return dtype


def common_length(first: bytes, second: bytes) -> int:
    """Return the number of leading bytes that are equal in both."""
    size = min(len(first), len(second))
    differs = np.frombuffer(first, np.uint8, size) != np.frombuffer(second, np.uint8, size)
    return int(differs.argmax()) if differs.any() else size

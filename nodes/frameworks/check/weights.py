"""Measures the differences between the model files of two runs, one tensor at a time."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np

from paramserver.checkpoint import TensorFile
from paramserver.errors import BadCheckpoint


def weight_differences(first: Path, second: Path) -> dict[str, float]:
    """Return the largest absolute difference in each tensor that two files do not have bit for bit.

    The difference is infinite if a file lacks the tensor, or has it with another type or shape.
    """
    one = TensorFile(first)
    other = TensorFile(second)
    differences = {}
    for name in one.tensors | other.tensors:
        if one.tensors.get(name) != other.tensors.get(name):
            differences[name] = math.inf
        elif not np.array_equal(one.read_bytes(name), other.read_bytes(name)):
            differences[name] = _largest_difference(one, other, name)
    return differences


def _largest_difference(one: TensorFile, other: TensorFile, name: str) -> float:
    """Return the largest absolute difference between the elements of a tensor in two files."""
    try:
        values = one.read(name)
    except BadCheckpoint:  # NumPy lacks the type, as it lacks 8-bit floats
        return math.inf
    # Unsigned integers would wrap around, and float16 would overflow.
    dtype = np.result_type(values, np.float32)
    with np.errstate(all="ignore"):
        difference = np.abs(np.subtract(values, other.read(name), dtype=dtype))
    # An infinity that both files have, as in a mask, gives NaN, which `fmax` ignores.
    return float(np.fmax.reduce(difference, axis=None, initial=0.0))

"""Measures how far two workers' values are apart. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any

import ml_dtypes
import numpy as np

from nodes.frameworks.state import Framework
from nodes.frameworks.state.framework import Bytes


@np.errstate(all="ignore")
def relative_distance(pairs: Iterable[tuple[Any, Any]]) -> float:
    """Return the Euclidean distance between two tensors, relative to the larger of their norms.

    The distance between unrelated tensors is about 1.4. It is infinite if their shapes differ, or if
    only one of them has NaN or infinity at some place.

    Args:
        pairs: Corresponding pieces of the two tensors, as NumPy arrays or numbers.
    """
    squares = np.zeros(3)
    for own, other in pairs:
        if np.shape(own) != np.shape(other):
            return math.inf
        dtype = np.result_type(own, other, np.float64)
        own = np.asarray(own, dtype)
        other = np.asarray(other, dtype)
        is_equal = (own == other) | (np.isnan(own) & np.isnan(other))
        parts = (np.where(is_equal, 0, own - other), _finite(own), _finite(other))
        squares += [np.vdot(part, part).real for part in parts]
    difference, *norms = np.sqrt(squares).tolist()
    if not math.isfinite(difference):
        return math.inf
    return float(difference and difference / max(norms))


def distance_from(tensor: Any, data: Bytes, framework: Framework) -> float:
    """Return the `relative_distance` of a tensor from the bytes of one with its type and shape."""
    name = framework.layout(tensor).dtype
    dtype = np.dtype(getattr(ml_dtypes, name, name))
    if dtype.kind in "SUmM":  # text and times are not rounded
        return 0.0 if np.array_equal(framework.to_bytes(tensor), data) else math.inf

    def pairs() -> Iterator[tuple[Any, Any]]:
        start = 0
        for piece in map(framework.to_bytes, framework.split(tensor)):
            yield piece.view(dtype), data[start : start + piece.size].view(dtype)
            start += piece.size

    return relative_distance(pairs())


def _finite(values: Any) -> Any:
    return np.where(np.isfinite(values), values, 0)

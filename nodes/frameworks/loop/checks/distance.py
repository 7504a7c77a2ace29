"""Measures how far two workers' values are apart. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from nodes.frameworks.state import Framework
from nodes.frameworks.state.framework import Bytes
from paramserver.base import numpy_dtype

NOT_FINITE = 1e100
"""The difference between a number and NaN or infinity."""


class TensorDistance(NamedTuple):
    """How far two tensors are apart.

    Attributes:
        relative: Their Euclidean distance, relative to the larger of their norms. It is about 1.4
            between unrelated tensors.
        is_one_element: True if one of several elements accounts for nearly all of it, as after a
            flipped bit.
    """

    relative: float
    is_one_element: bool = False


@np.errstate(all="ignore")
def distance_between(pairs: Iterable[tuple[Any, Any]]) -> TensorDistance:
    """Compare two tensors, given ``pairs`` of their pieces as NumPy arrays or numbers."""
    squares = np.zeros(3)
    largest = 0.0
    size = 0
    for own, other in pairs:
        if np.shape(own) != np.shape(other):
            return TensorDistance(math.inf)
        dtype = np.result_type(own, other, np.float64)
        own = np.asarray(own, dtype)
        other = np.asarray(other, dtype)
        is_equal = (own == other) | (np.isnan(own) & np.isnan(other))
        errors = np.fmin(np.where(is_equal, 0, np.abs(own - other)), NOT_FINITE)
        squares += [np.vdot(part, part).real for part in (errors, _finite(own), _finite(other))]
        largest = errors.max(initial=largest)
        size += errors.size
    error, *norms = np.sqrt(squares)
    return TensorDistance(
        float(error and error / max(norms)), bool(size > 1 and largest > 0.99 * error)
    )


def distance_from(tensor: Any, data: Bytes, framework: Framework) -> TensorDistance:
    """Compare a tensor with the bytes of one with its type and shape."""
    dtype = numpy_dtype(framework.layout(tensor).dtype)
    if dtype.kind in "SUmM":  # text and times are not rounded
        return TensorDistance(0.0 if np.array_equal(framework.to_bytes(tensor), data) else math.inf)

    def pairs() -> Iterator[tuple[Any, Any]]:
        start = 0
        for piece in map(framework.to_bytes, framework.split(tensor)):
            yield piece.view(dtype), data[start : start + piece.size].view(dtype)
            start += piece.size

    return distance_between(pairs())


def _finite(values: Any) -> Any:
    return np.where(np.isfinite(values), values, 0)

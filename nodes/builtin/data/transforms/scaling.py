"""Scaling of arrays and pixels, applied identically in training and prediction."""

from __future__ import annotations

import base64
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from pydantic import PlainSerializer, PlainValidator

from nodes.builtin.data.config import Standardize
from nodes.builtin.data.encoded import RawFeatures
from paramserver.base.arrays import Doubles, Floats

CHUNK_VALUES = 1 << 17
"""Values processed at a time, to avoid a float64 copy of a whole array."""
CONSTANT_TOLERANCE_EPS = 16
"""A feature is treated as constant if its range is at most this many epsilons of its magnitude."""


@dataclass(frozen=True, eq=False)
class Transform:
    """Feature preprocessing: standardization or rescaling.

    If ``mean`` and ``factor`` are set, the result is ``(x - mean) * factor``, computed in float64
    and rounded once to float32. Otherwise it is ``x * scale``, computed in float32.

    Attributes:
        scale: The factor for features that are not standardized, such as 1/255 for pixels.
        mean: float64 [features]: the mean, or the minimum for min-max scaling.
        factor: float64 [features]: the reciprocal of the standard deviation or of the range.
    """

    scale: float = 1.0
    mean: StoredDoubles | None = None
    factor: StoredDoubles | None = None

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Transform):
            return NotImplemented
        return (
            self.scale == other.scale
            and _equal(self.mean, other.mean)
            and _equal(self.factor, other.factor)
        )

    @classmethod
    def fit(cls, x: RawFeatures, *, standardize: Standardize = True) -> Transform:
        """Fit a transform to the training features, ignoring NaN.

        Args:
            x: Training features [rows, features].
            standardize: True scales to mean 0 and variance 1, "min_max" to the range 0 to 1. Either
                maps constant features to 0.
        """
        if not standardize:
            return cls()
        mean, std, low, high, constant = _moments(x)
        if standardize == "min_max":
            mean, std = np.where(constant, mean, low), high - low
        return cls(mean=mean, factor=1.0 / np.where(constant, 1.0, std))

    def is_unscaled(self, features: npt.NDArray[np.intp]) -> bool:
        """Return True if none of the features with these indices is standardized."""
        if self.mean is None or self.factor is None:
            return True
        return bool((self.mean[features] == 0).all() and (self.factor[features] == 1).all())

    def apply(self, x: RawFeatures, out: Floats | None = None) -> Floats:
        """Preprocess raw features.

        Args:
            x: Features [rows, features] of any real dtype.
            out: An optional float32 [rows, features] array for the result.

        Returns:
            float32 [rows, features].
        """
        if out is None:
            out = np.empty(x.shape, np.float32)
        for start, block in chunks(x):
            self._apply(block, out[start : start + len(block)])
        return out

    def _apply(self, x: npt.NDArray[Any], out: Floats) -> None:
        if self.mean is None or self.factor is None:
            np.multiply(x, self.scale, out=out, dtype=np.float32, casting="same_kind")
            return
        values = x.astype(np.float64)
        values -= self.mean
        values *= self.factor
        out[...] = values


def chunks(x: RawFeatures) -> Iterator[tuple[int, npt.NDArray[Any]]]:
    """Yield the rows of ``x`` as arrays of about `CHUNK_VALUES` values, each after its first row."""
    rows = max(CHUNK_VALUES // max(math.prod(x.shape[1:]), 1), 1)
    for start in range(0, len(x), rows):
        yield start, np.asarray(x[start : start + rows])


def _moments(x: RawFeatures) -> tuple[Doubles, Doubles, Doubles, Doubles, npt.NDArray[np.bool_]]:
    """Return each feature's mean, standard deviation, minimum, maximum and whether it is constant.

    NaN is ignored. A constant feature's mean is its midrange, so that the rounding error of the sum
    does not show up as variance.
    """
    count = np.zeros(x.shape[1])
    low, high = np.full(x.shape[1], np.inf), np.full(x.shape[1], -np.inf)
    total: Doubles | None = None
    for _, block in chunks(x):
        low = np.fmin(low, np.fmin.reduce(block, axis=0))
        high = np.fmax(high, np.fmax.reduce(block, axis=0))
        count += len(block)
        values = block.astype(np.float64, order="C")
        if (missing := np.isnan(block)).any():
            count -= missing.sum(axis=0)
            values[missing] = 0.0
        total = _accumulate(total, values)
    assert total is not None  # x is not empty
    count = np.maximum(count, 1.0)
    mean = total / count
    squares: Doubles | None = None
    for _, block in chunks(x):
        values = block.astype(np.float64, order="C")
        values -= mean
        values[np.isnan(block)] = 0.0
        squares = _accumulate(squares, np.square(values, out=values))
    assert squares is not None
    kind = x.dtype if x.dtype.kind == "f" else np.dtype(np.float64)
    all_missing = low > high
    low[all_missing] = high[all_missing] = 0.0
    unit = float(np.finfo(kind).eps) * np.maximum(np.abs(low), np.abs(high))
    constant = high - low <= CONSTANT_TOLERANCE_EPS * unit
    mean = np.where(constant, low + (high - low) / 2, mean)
    return mean, np.sqrt(squares / count), low, high, constant


def _accumulate(total: Doubles | None, rows: npt.NDArray[Any]) -> Doubles:
    """Add rows to a running total in order, whatever the chunk size; overwrites the first row."""
    if total is not None:
        rows[0] += total
    added: Doubles = rows.sum(axis=0, dtype=np.float64)
    return added


def _equal(left: Doubles | None, right: Doubles | None) -> bool:
    if left is None or right is None:
        return left is right
    return bool(np.array_equal(left, right))


def _from_base64(value: object) -> object:
    return np.frombuffer(base64.b64decode(value), "<f8") if isinstance(value, str) else value


def _to_base64(values: npt.NDArray[np.float64]) -> str:
    return base64.b64encode(values.astype("<f8").tobytes()).decode()


StoredDoubles = Annotated[
    npt.NDArray[np.float64], PlainValidator(_from_base64), PlainSerializer(_to_base64)
]
"""A float64 vector that pydantic stores exactly in JSON."""

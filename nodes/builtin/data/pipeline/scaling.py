"""Scales vectors of numbers: the rows of an array, a column of lists, pixels, and targets.

An array is data with a single vector column, so a `Transform` is all of its preprocessing. This module
needs only NumPy, because workers apply the transform to each minibatch of uint8 pixels, which take a
quarter of the space of their scaled values.
"""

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
from paramserver.base import Doubles, Floats

CHUNK_VALUES = 1 << 17
"""Values processed at a time, to avoid a float64 copy of a whole array."""
CONSTANT_TOLERANCE_EPS = 16
"""A feature is treated as constant if its range is at most this many epsilons of its magnitude."""
MIN_RANGE = 1e-150
"""A feature is also constant if its range is at most this, since the variance would underflow."""


def _from_base64(value: object) -> object:
    return np.frombuffer(base64.b64decode(value), "<f8") if isinstance(value, str) else value


def _to_base64(values: npt.NDArray[np.float64]) -> str:
    return base64.b64encode(values.astype("<f8").tobytes()).decode()


StoredDoubles = Annotated[
    npt.NDArray[np.float64], PlainValidator(_from_base64), PlainSerializer(_to_base64)
]
"""A float64 vector that pydantic stores exactly in JSON."""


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
            and np.array_equal(np.asarray(self.mean), np.asarray(other.mean))
            and np.array_equal(np.asarray(self.factor), np.asarray(other.factor))
        )

    @classmethod
    def fit(
        cls,
        x: RawFeatures,
        *,
        standardize: Standardize = True,
        constant_factor: float = 1.0,
        weights: Floats | None = None,
    ) -> Transform:
        """Fit a transform to the training features, ignoring NaN.

        Args:
            x: Training features [rows, features].
            standardize: True scales to mean 0 and variance 1, "min_max" to the range 0 to 1. Either
                maps constant features to 0.
            constant_factor: The factor for features that are constant in ``x``. With 0, such a feature
                is always 0, so a different value in later data cannot reach its untrained weights.
            weights: Sample weights [rows] for the mean and the variance; ``x`` must then have no NaN.
        """
        if not standardize:
            return cls()
        low, high = np.full((2, x.shape[1]), np.nan)
        count = np.zeros(x.shape[1])
        for _, block in chunks(x):
            low = np.fmin(low, np.fmin.reduce(block, axis=0))
            high = np.fmax(high, np.fmax.reduce(block, axis=0))
            count += len(block) - np.isnan(block).sum(axis=0)
        low = np.nan_to_num(low)
        high = np.nan_to_num(high)
        count = np.maximum(count, 1.0)
        center = low
        spread = high - low
        if standardize != "min_max":
            total = count if weights is None else weights.sum(dtype=np.float64)
            center = _sum_rows(x, 0.0, 1, weights) / total
            spread = np.sqrt(_sum_rows(x, center, 2, weights) / total)
        epsilon = float(np.finfo(x.dtype if x.dtype.kind == "f" else np.float64).eps)
        tolerance = CONSTANT_TOLERANCE_EPS * (epsilon * np.maximum(np.abs(low), np.abs(high)))
        constant = high - low <= np.maximum(tolerance, MIN_RANGE)
        # The midrange maps a constant to exactly 0, which its mean, a rounded sum, may not.
        center = np.where(constant, low + (high - low) / 2, center)
        factor = np.where(constant, constant_factor, 1.0 / np.where(constant, 1.0, spread))
        return cls(mean=center, factor=factor)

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
            rows = out[start : start + len(block)]
            if self.mean is None or self.factor is None:
                np.multiply(block, self.scale, out=rows, dtype=np.float32, casting="same_kind")
            else:
                centered = np.subtract(block, self.mean, dtype=np.float64)
                np.multiply(centered, self.factor, out=rows, casting="same_kind")
        return out


def chunks(x: RawFeatures) -> Iterator[tuple[int, npt.NDArray[Any]]]:
    """Yield ``x`` in chunks of about `CHUNK_VALUES` values, as pairs of a first row index and rows."""
    rows = max(CHUNK_VALUES // max(math.prod(x.shape[1:]), 1), 1)
    for start in range(0, len(x), rows):
        yield start, np.asarray(x[start : start + rows])


@dataclass(frozen=True, slots=True)
class TargetScale:
    """Standardizes regression targets as ``(y - mean) / std``.

    Attributes:
        mean: The training mean of each target.
        std: The training standard deviation of each target; 1 for a constant target.
    """

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def apply(self, y: npt.NDArray[Any]) -> Floats:
        """Standardize targets [rows, targets]."""
        scaled: Floats = ((y - np.array(self.mean)) / np.array(self.std)).astype(np.float32)
        return scaled

    def inverse(self, outputs: npt.NDArray[Any]) -> Doubles:
        """Convert standardized outputs or targets [rows, targets] back to the original units."""
        original: Doubles = outputs * np.array(self.std) + np.array(self.mean)
        return original


def _sum_rows(
    x: RawFeatures, center: Doubles | float, power: int, weights: Floats | None
) -> Doubles:
    """Sum ``weights * (x - center) ** power`` over the rows, ignoring NaN.

    The rows are added in their order, so that the result does not depend on the size of the chunks.
    """
    total: Doubles = np.zeros(x.shape[1])
    for start, block in chunks(x):
        values = np.subtract(block, center, dtype=np.float64, order="C") ** power
        if weights is not None:
            values *= weights[start : start + len(block), None]
        values[np.isnan(block)] = 0.0
        values[0] += total
        total = values.sum(axis=0)
    return total

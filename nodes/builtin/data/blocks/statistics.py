"""Statistics of regression targets that are accumulated block by block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import TargetSummary
from nodes.builtin.data.pipeline.scaling import TargetScale
from paramserver.base import Doubles, Floats


@dataclass(frozen=True, eq=False)
class Moments:
    """The count (or total weight) of some rows, and each column's mean, variance and range."""

    count: float
    mean: Doubles
    variance: Doubles
    low: Doubles
    high: Doubles

    @staticmethod
    def of(values: npt.NDArray[Any], weights: Floats | None = None) -> Moments:
        """Return the moments of values [rows, columns], with optional sample weights [rows]."""
        wide = values.astype(np.float64, copy=False)
        mean = np.average(wide, 0, weights)
        variance = np.average(np.square(wide - mean), 0, weights)
        count = len(values) if weights is None else float(weights.sum(dtype=np.float64))
        low = values.min(axis=0)
        high = values.max(axis=0)
        return Moments(count, mean, variance, low.astype(np.float64), high.astype(np.float64))

    def merge(self, other: Moments) -> Moments:
        """Return the moments of both sets of rows (Chan, Golub and LeVeque 1979)."""
        count = self.count + other.count
        share = other.count / count
        delta = other.mean - self.mean
        variance = (1 - share) * (self.variance + share * delta**2) + share * other.variance
        low = np.minimum(self.low, other.low)
        high = np.maximum(self.high, other.high)
        return Moments(count, self.mean + share * delta, variance, low, high)

    def scale(self) -> TargetScale:
        """Return the `TargetScale` that standardizes each column to mean 0 and variance 1.

        A constant column is mapped to exactly 0.
        """
        constant = self.low == self.high
        mean = np.where(constant, self.low, self.mean)
        std = np.where(constant, 1.0, np.sqrt(self.variance))
        return TargetScale(tuple(mean.tolist()), tuple(std.tolist()))

    def summary(self, scale: TargetScale | None) -> TargetSummary:
        """Return each column's minimum, maximum and variance after standardizing it with ``scale``."""
        low = self.low.tolist()
        high = self.high.tolist()
        variance = self.variance
        if scale is not None:
            low = scale.apply(self.low).tolist()
            high = scale.apply(self.high).tolist()
            variance = variance / np.square(scale.std)
        return TargetSummary(minimum=low, maximum=high, variance=variance.tolist())

"""The transform from raw features to a network's input, the same in training and in prediction."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.config import Standardize
from nodes.data.types import RawFeatures
from paramserver.base.arrays import Doubles, Floats

BLOCK = 8192
"""The rows that are prepared at once, so that a large table has no second copy in float64."""
ROUNDING = 16
"""A column whose values differ by fewer units of rounding is taken for constant."""


@dataclass(frozen=True, eq=False)
class Transform:
    """Multiplies by ``scale`` in float32, or brings each feature to mean 0 and variance 1.

    With ``mean`` and ``factor`` (float64 [features]) it is the second: ``(x - mean) * factor`` in
    float64, rounded to float32 once. With ``fill`` (float64 [features]) that value first takes the
    place of NaN, which stands for an empty cell.
    """

    scale: float = 1.0
    mean: Doubles | None = None
    factor: Doubles | None = None
    fill: Doubles | None = None

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Transform):
            return NotImplemented
        return (
            self.scale == other.scale
            and _equal(self.mean, other.mean)
            and _equal(self.factor, other.factor)
            and _equal(self.fill, other.fill)
        )

    @classmethod
    def fit(
        cls,
        x: RawFeatures,
        *,
        standardize: Standardize = True,
        fill: bool = False,
        marks: npt.NDArray[np.bool_] | None = None,
    ) -> Transform:
        """Return the transform for the features of training rows.

        ``standardize`` brings them to mean 0 and variance 1, or with "min_max" to 0..1; constant ones
        become 0. ``fill`` puts the mean in place of NaN. Features for which ``marks`` is True, such
        as those of categories, stay as they are.
        """
        if not standardize and not fill:
            return cls()
        mean, std, low, high, constant = _moments(x)
        filled = mean if fill else None
        if not standardize:
            return cls(fill=filled)
        if standardize == "min_max":
            mean, std = np.where(constant, mean, low), high - low
        plain = constant | (marks if marks is not None else False)
        factor = 1.0 / np.where(plain, 1.0, std)
        return cls(mean=mean if marks is None else mean * ~marks, factor=factor, fill=filled)

    def filling(self) -> Transform:
        """Return the transform for rows whose cells may be empty though none was in training.

        A standardized feature's mean takes their place; without one they stay as they are.
        """
        return replace(self, fill=self.mean) if self.fill is None else self

    def is_unscaled(self, features: npt.NDArray[np.intp]) -> bool:
        """Return True if the features of these indices are not standardized."""
        if self.mean is None or self.factor is None:
            return True
        return bool((self.mean[features] == 0).all() and (self.factor[features] == 1).all())

    def apply(self, x: RawFeatures, out: Floats | None = None) -> Floats:
        """Return raw features [rows, features] of any real type as the network takes them.

        ``out``, if given, is float32 [rows, features] and takes the result.
        """
        if out is None:
            out = np.empty(x.shape, np.float32)
        for start, block in _blocks(x):
            self._apply(block, out[start : start + BLOCK])
        return out

    def _apply(self, x: npt.NDArray[Any], out: Floats) -> None:
        if self.fill is not None:
            x = np.where(np.isnan(x), self.fill, x)
        if self.mean is None or self.factor is None:
            np.multiply(x, self.scale, out=out, dtype=np.float32, casting="same_kind")
            return
        values = np.subtract(x, self.mean, dtype=np.float64, casting="same_kind")
        values *= self.factor
        out[...] = values


def _blocks(x: RawFeatures) -> Iterator[tuple[int, npt.NDArray[Any]]]:
    for start in range(0, len(x), BLOCK):
        yield start, np.asarray(x[start : start + BLOCK])


def _moments(
    x: RawFeatures,
) -> tuple[Doubles, Doubles, Doubles, Doubles, npt.NDArray[np.bool_]]:
    """Return each feature's mean, deviation, least and largest, and if it is constant.

    NaN does not count.

    The mean of a constant is the constant itself: a sum's rounding error must not look like a
    deviation from it.
    """
    count = np.zeros(x.shape[1])
    low, high = np.full(x.shape[1], np.inf), np.full(x.shape[1], -np.inf)
    total: Doubles | None = None
    for _, block in _blocks(x):
        there = ~np.isnan(block)
        count += there.sum(axis=0)
        low = np.fmin(low, np.fmin.reduce(block, axis=0))
        high = np.fmax(high, np.fmax.reduce(block, axis=0))
        total = _add(total, np.where(there, block, 0.0))
    assert total is not None  # there are rows
    count = np.maximum(count, 1.0)
    mean = total / count
    squares: Doubles | None = None
    for _, block in _blocks(x):
        squares = _add(squares, np.square(np.where(np.isnan(block), 0.0, block - mean)))
    assert squares is not None
    kind = x.dtype if x.dtype.kind == "f" else np.dtype(np.float64)
    nothing = low > high
    low[nothing] = high[nothing] = 0.0
    unit = float(np.finfo(kind).eps) * np.maximum(np.abs(low), np.abs(high))
    constant = high - low <= ROUNDING * unit
    mean = np.where(constant, low + (high - low) / 2, mean)
    return mean, np.sqrt(squares / count), low, high, constant


def _add(total: Doubles | None, rows: npt.NDArray[Any]) -> Doubles:
    """Add rows to their sum one after the other, so that the size of a block changes no bit."""
    if total is not None:
        rows = np.concatenate([total[None], rows])
    added: Doubles = rows.sum(axis=0, dtype=np.float64)
    return added


def _equal(one: Doubles | None, other: Doubles | None) -> bool:
    if one is None or other is None:
        return one is other
    return bool(np.array_equal(one, other))

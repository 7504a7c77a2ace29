"""Imputation, scaling and binning of numbers. Missing values pass through all but `Impute`."""

from __future__ import annotations

from itertools import pairwise
from statistics import NormalDist
from typing import Annotated, Literal, Self, override

import numpy as np
from pydantic import AfterValidator, Field, model_validator

from nodes.builtin.data.pipeline.config import MAX_BINS, StepConfig
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import Kind, Ragged, Value, ValueCounts
from nodes.errors import DataError
from paramserver.base import Doubles

CONSTANT_TOLERANCE = 16 * float(np.finfo(np.float64).eps)
"""Values whose range is at most this fraction of their magnitude differ only by rounding."""
QUANTILE_LEVELS = np.array([NormalDist().cdf(score / 5) for score in range(-15, 16)])
"""The ranks at which `Quantile` samples the training distribution: evenly spaced normal scores."""


def _increasing(values: tuple[float, ...]) -> tuple[float, ...]:
    if any(left >= right for left, right in pairwise(values)):
        raise ValueError("must be increasing")
    return values


Knots = Annotated[
    tuple[float, ...], Field(min_length=1, max_length=MAX_BINS + 1), AfterValidator(_increasing)
]


def present(values: Doubles, column: str) -> Doubles:
    """Return the numbers of a column that are not missing (NaN).

    Raises:
        DataError: All values are missing.
    """
    missing = np.isnan(values)
    kept = values[~missing] if np.count_nonzero(missing) else values
    if not len(kept):
        raise DataError(f"column {column!r} has no number in any training row")
    return kept


def is_constant(values: Doubles) -> bool:
    """Return True if values, none of them missing, are equal up to rounding."""
    low = float(values.min())
    high = float(values.max())
    return high - low <= max(CONSTANT_TOLERANCE * max(-low, high), 1e-150)


def _median(values: Doubles) -> float:
    """Return the median, without the overhead that makes `numpy.median` slow on many short columns."""
    middle = [(len(values) - 1) // 2, len(values) // 2]
    low, high = np.partition(values, middle)[middle].tolist()
    return float(low + high) / 2


def _format(number: float) -> str:
    return repr(number).removesuffix(".0")


class _NumberOperation(ColumnOperation):
    accepts = ("number", "feature")


class Impute(_NumberOperation):
    """Replaces the missing numbers in a column with ``value``.

    If ``indicator`` is true, an extra column with the suffix ":missing" marks the rows that were filled
    in.
    """

    type: Literal["impute"] = "impute"
    value: float
    indicator: bool

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        if step.value is not None:
            fill = step.value
        elif step.strategy == "most_frequent":
            distinct, counts = np.unique(present(value, column), return_counts=True)
            fill = distinct[counts.argmax()]
        else:
            known = present(value, column)
            fill = float(known.mean() if step.strategy == "mean" else _median(known))
        indicator = bool(np.isnan(value).any()) if step.indicator is None else step.indicator
        return cls(column=column, output=output, value=float(fill), indicator=indicator)

    @override
    def outputs(self, kind: Kind) -> dict[str, Kind]:
        flag: dict[str, Kind] = {f"{self.output}:missing": "feature"} if self.indicator else {}
        return {self.output: kind, **flag}

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        missing = np.isnan(value)
        if count := int(np.count_nonzero(missing)):
            report.count("imputed", self.column, count)
            value = np.where(missing, self.value, value)
        return [value, missing.astype(np.float64)] if self.indicator else [value]


class Log(_NumberOperation):
    """Computes ``ln(x + offset)``."""

    type: Literal["log"] = "log"
    offset: float

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        shifted = value + self.offset
        bad = shifted <= 0
        if bad.any():
            problem = (
                f"is {value[bad.argmax()]:g}, but its log step needs values above "
                f"{0.0 - self.offset:g}: set the step's offset, or clip first"
            )
            report.reject(self.column, np.flatnonzero(bad), problem)
            shifted[bad] = np.nan
        return [np.log(shifted)]


class Clip(_NumberOperation):
    """Limits a column's numbers to the range from ``min`` to ``max``.

    It also reports values that lie outside ``seen``, the range of the training data.
    """

    type: Literal["clip"] = "clip"
    min: float | None
    max: float | None
    seen: tuple[float, float]

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        value = present(value, column)
        low = step.min
        high = step.max
        if step.quantiles is not None:
            low, high = np.quantile(value, step.quantiles).tolist()
        seen = (float(value.min()), float(value.max()))
        return cls(column=column, output=output, min=low, max=high, seen=seen)

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        low = -np.inf if self.min is None else self.min
        high = np.inf if self.max is None else self.max
        if not np.count_nonzero((value < low) | (value > high)):
            return [value]
        far = value[(value < min(low, self.seen[0])) | (value > max(high, self.seen[1]))]
        if len(far):
            report.count("outside", self.column, len(far), f"{far[0]:g}")
        return [np.clip(value, low, high)]


class Scale(_NumberOperation):
    """Computes ``(x - center) * factor``. A column that was constant in training is always 0."""

    produces = "feature"
    type: Literal["standardize", "min_max", "robust_scale", "passthrough"]
    center: float = 0.0
    factor: float = 1.0

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        keys = {"type": step.type, "column": column, "output": output}
        if step.type == "passthrough":
            return cls.model_validate(keys)
        value = present(value, column)
        if step.type == "standardize":
            center = value.mean()
            spread = value.std()
        elif step.type == "min_max":
            center = value.min()
            spread = np.ptp(value)
        else:
            low, center, high = np.quantile(value, [0.25, 0.5, 0.75])
            spread = value.std() if is_constant(np.array([low, high])) else high - low
        # The weights of a constant feature are never trained, so no later value may reach them.
        factor = 0.0 if is_constant(value) else float(1 / spread)
        return cls.model_validate({**keys, "center": float(center), "factor": factor})

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        scaled = value - self.center
        scaled *= self.factor
        return [scaled]


class Quantile(_NumberOperation):
    """Maps the training distribution to a standard normal one, interpolating between ``knots``."""

    produces = "feature"
    type: Literal["quantile"] = "quantile"
    knots: Knots
    scores: tuple[float, ...]

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len(self.knots) != len(self.scores):
            raise ValueError("needs one score per knot")
        return self

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        normal = NormalDist()
        ordered = np.sort(present(value, column))
        knots = np.unique(ordered[np.rint(QUANTILE_LEVELS * (len(ordered) - 1)).astype(np.intp)])
        # Tied values share their mean rank.
        ranks = np.searchsorted(ordered, knots) + np.searchsorted(ordered, knots, side="right")
        scores = tuple(normal.inv_cdf(rank / (2 * len(ordered))) for rank in ranks.tolist())
        return cls(column=column, output=output, knots=tuple(knots.tolist()), scores=scores)

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        scores = np.interp(value, self.knots, self.scores)
        scores[np.isnan(value)] = np.nan  # which a single knot would not preserve
        return [scores]


def _quantile_edges(value: Doubles, bins: int) -> Doubles:
    """Return the distinct edges of equally populated bins, from the minimum to the maximum."""
    return np.unique(np.quantile(value, np.linspace(0, 1, bins + 1), method="nearest"))


class Bucketize(_NumberOperation):
    """One-hot encodes the interval of ``boundaries`` in which a number lies; NaN gives all zeros."""

    produces = "sparse features"
    type: Literal["bucketize"] = "bucketize"
    boundaries: Knots

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        if step.boundaries is not None:
            return cls(column=column, output=output, boundaries=step.boundaries)
        edges = _quantile_edges(present(value, column), step.bins)
        inner = edges[1:-1] if len(edges) > 2 else edges[-1:]
        return cls(column=column, output=output, boundaries=tuple(inner.tolist()))

    @override
    def feature_names(self) -> list[str]:
        edges = map(_format, (-np.inf, *self.boundaries, np.inf))
        return [f"{self.output}=[{low}, {high})" for low, high in pairwise(edges)]

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        buckets = np.searchsorted(self.boundaries, value, side="right")
        return [Ragged.one_hot(np.where(np.isnan(value), -1, buckets))]


class PiecewiseLinear(_NumberOperation):
    """Encodes a number as one feature per interval, which rises from -0.5 to 0.5 across that interval.

    A missing value is all zeros. This encoding lets a network learn thresholds as easily as a decision
    tree does. See Gorishniy et al., "On Embeddings for Numerical Features in Tabular Deep Learning",
    2022.
    """

    produces = "dense features"
    type: Literal["piecewise_linear"] = "piecewise_linear"
    boundaries: Knots

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Doubles, column: str, output: str) -> Self:
        if step.boundaries is not None:
            return cls(column=column, output=output, boundaries=step.boundaries)
        distinct, counts = np.unique(present(value, column), return_counts=True)
        # A spike, such as the zeros of a mostly unused amount, must not use up all the intervals.
        edges = _quantile_edges(
            np.repeat(distinct, np.minimum(counts, -(-len(value) // step.bins))), step.bins
        )
        return cls(column=column, output=output, boundaries=tuple(edges.tolist()))

    @override
    def feature_names(self) -> list[str]:
        edges = map(_format, self.boundaries)
        return [f"{self.output}:{low}..{high}" for low, high in pairwise(edges)]

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        edges = np.array(self.boundaries)[:, None]
        ramps = np.clip((value - edges[:-1]) / np.diff(edges, axis=0), 0.0, 1.0) - 0.5
        ramps[:, np.isnan(value)] = 0.0
        return [ramps.astype(np.float32).T]

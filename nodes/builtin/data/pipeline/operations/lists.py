"""Features from lists of numbers and from sparse rows."""

from __future__ import annotations

from typing import Annotated, Literal, Self, override

import numpy as np
from pydantic import Field, model_validator

from nodes.builtin.data.pipeline.config import MAX_FEATURES, StepConfig
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.scaling import Transform
from nodes.builtin.data.pipeline.values import Kind, Ragged, Value, ValueCounts
from nodes.errors import DataError
from paramserver.base import Doubles

MAX_SCORE = 10.0
"""The largest magnitude of a scaled value, so that one outlier cannot swamp a network."""
MAX_UNPACKED = 256
"""The maximum number of a sparse column's indices that are extracted as separate columns."""

Index = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]


class Vector(ColumnOperation):
    """Turns a column of equally long lists into one standardized feature per list position.

    A missing value becomes 0.
    """

    accepts = ("list",)
    produces = "dense features"
    type: Literal["vector"] = "vector"
    centers: Annotated[tuple[float, ...], Field(min_length=1, max_length=MAX_FEATURES)]
    factors: tuple[float, ...]

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len(self.centers) != len(self.factors):
            raise ValueError("needs one factor per center")
        return self

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Ragged, column: str, output: str) -> Self:
        lengths = np.diff(value.indptr)
        if not lengths.any():
            raise DataError(f"column {column!r} has no number in any training row")
        length = int(np.bincount(lengths[lengths > 0]).argmax())
        scaling = Transform.fit(_matrix(value, length), constant_factor=0.0)
        centers, factors = (
            tuple(np.asarray(one).tolist()) for one in (scaling.mean, scaling.factor)
        )
        return cls(column=column, output=output, centers=centers, factors=factors)

    @override
    def feature_names(self) -> list[str]:
        return [f"{self.output}[{index}]" for index in range(len(self.centers))]

    @override
    def apply(self, value: Ragged, report: ValueCounts) -> list[Value]:
        lengths = np.diff(value.indptr)
        length = len(self.centers)
        bad = (lengths != length) & (lengths > 0)
        if bad.any():
            problem = f"has a list of length {lengths[bad.argmax()]}, not {length}"
            report.reject(self.column, np.flatnonzero(bad), problem)
        scaling = Transform(mean=np.array(self.centers), factor=np.array(self.factors))
        with np.errstate(over="ignore"):  # the scores are clipped
            scores = scaling.apply(_matrix(value, length))
        missing = np.isnan(scores)
        report.count("imputed", self.column, int(missing.any(axis=1).sum()))
        scores[missing] = 0.0
        return [np.clip(scores, -MAX_SCORE, MAX_SCORE)]


def _matrix(lists: Ragged, length: int) -> Doubles:
    """Stack lists into a matrix [rows, length]. A list of any other length gives a row of NaN."""
    lengths = np.diff(lists.indptr)
    matrix = np.full((lists.row_count, length), np.nan)
    matrix[lengths == length] = lists.values[np.repeat(lengths == length, lengths)].reshape(
        -1, length
    )
    return matrix


class Summarize(ColumnOperation):
    """Reduces lists of any length to the count, mean, minimum and maximum of their numbers."""

    accepts = ("list",)
    type: Literal["summarize"] = "summarize"

    @override
    def outputs(self, kind: Kind) -> dict[str, Kind]:
        return {f"{self.output}:{name}": "number" for name in ("count", "mean", "min", "max")}

    @override
    def apply(self, value: Ragged, report: ValueCounts) -> list[Value]:
        known = ~np.isnan(value.values)
        rows = value.rows[known]
        items = value.values[known]
        count = np.bincount(rows, minlength=value.row_count).astype(np.float64)
        mean = np.bincount(rows, items, value.row_count) / np.where(count > 0, count, np.nan)
        low, high = np.full((2, value.row_count), np.nan)
        np.fmin.at(low, rows, items)
        np.fmax.at(high, rows, items)
        return [count, mean, low, high]


class SelectSparse(ColumnOperation):
    """Turns a column of sparse rows into one feature for each index that it keeps from training.

    Values are divided by their index's largest magnitude, so zeros stay zeros and ones stay ones.

    Attributes:
        indices: The indices with a sparse feature, ascending.
        factors: The scaling factor for each of ``indices``.
        unpacked: The indices that have a numeric measurement in most rows. They become the number
            columns `OUTPUT:INDEX`, since such values need centering.
    """

    accepts = ("sparse",)
    type: Literal["sparse"] = "sparse"
    indices: Annotated[tuple[Index, ...], Field(max_length=MAX_FEATURES)]
    factors: tuple[float, ...]
    unpacked: Annotated[tuple[Index, ...], Field(max_length=MAX_UNPACKED)]

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len(self.indices) != len(self.factors):
            raise ValueError("needs one factor per index")
        if any(list(items) != sorted(set(items)) for items in (self.indices, self.unpacked)):
            raise ValueError("indices must be increasing")
        return self

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Ragged, column: str, output: str) -> Self:
        magnitudes = np.abs(value.values, dtype=np.float64)
        nonzero = magnitudes > 1e-150
        indices, codes, counts = np.unique(
            value.indices[nonzero], return_inverse=True, return_counts=True
        )
        low = np.full(len(indices), np.inf)
        high = np.zeros(len(indices))
        np.minimum.at(low, codes, magnitudes[nonzero])
        np.maximum.at(high, codes, magnitudes[nonzero])
        frequent = np.argsort(-counts, kind="stable")[: step.max_features]
        kept = np.sort(frequent[counts[frequent] >= step.min_count])
        dense = ((2 * counts > value.row_count) & (low < high))[kept]
        dense &= dense.sum() <= MAX_UNPACKED
        return cls(
            column=column,
            output=output,
            indices=tuple(indices[kept[~dense]].tolist()),
            factors=tuple((1 / high[kept[~dense]]).tolist()),
            unpacked=tuple(indices[kept[dense]].tolist()),
        )

    @override
    def outputs(self, kind: Kind) -> dict[str, Kind]:
        numbers: dict[str, Kind] = {f"{self.output}:{index}": "number" for index in self.unpacked}
        return {self.output: "sparse features", **numbers}

    @override
    def feature_names(self) -> list[str]:
        return [f"{self.output}[{index}]" for index in self.indices]

    @override
    def apply(self, value: Ragged, report: ValueCounts) -> list[Value]:
        rows = value.rows
        known, found = _search(self.unpacked, value)
        numbers = np.zeros((len(self.unpacked), value.row_count))
        numbers[found[known], rows[known]] = value.values[known]
        known, found = _search(self.indices, value)
        known &= np.abs(value.values) > 0
        scaled = value.values[known] * np.array(self.factors)[found[known]]
        scaled = np.clip(scaled, -MAX_SCORE, MAX_SCORE)
        return [Ragged.from_rows(value.row_count, rows[known], found[known], scaled), *numbers]


def _search(
    indices: tuple[int, ...], entries: Ragged
) -> tuple[np.typing.NDArray[np.bool_], np.typing.NDArray[np.intp]]:
    """Look up the index of each sparse entry in the sorted tuple ``indices``.

    The result is a mask of the entries that were found, and their positions in ``indices``.
    """
    padded = np.array((*indices, 0), np.int64)
    found = np.searchsorted(padded[:-1], entries.indices)
    return (found < len(indices)) & (padded[found] == entries.indices), found

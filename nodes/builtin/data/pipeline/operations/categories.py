"""One-hot encoding and feature hashing of categories and tokens."""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Literal, Self, override

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import Field

from nodes.builtin.data.pipeline.config import MAX_FEATURES, StepConfig, Width
from nodes.builtin.data.pipeline.hashing import hash_strings
from nodes.builtin.data.pipeline.inputs import quote, read_strings
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import (
    Ints,
    Ragged,
    Strings,
    Tokens,
    Value,
    ValueCounts,
)
from nodes.builtin.data.readers.tabular.cells import to_mask
from paramserver.base import Doubles

Vocabulary = Annotated[tuple[str, ...], Field(max_length=MAX_FEATURES)]


def count_entries(
    row_count: int, rows: Ints, indices: npt.NDArray[np.integer], width: int
) -> Ragged:
    """Count how often each index below ``width`` occurs in each row, ignoring negative ones."""
    known = indices >= 0
    keys, counts = np.unique(rows[known] * width + indices[known], return_counts=True)
    return Ragged.from_rows(row_count, keys // width, keys % width, counts.astype(np.float32))


def fit_vocabulary(value: Strings | Tokens, step: StepConfig) -> tuple[tuple[str, ...], Ints]:
    """Return the sorted vocabulary of a column, and the number of rows that contain each entry.

    The vocabulary omits strings that occur in fewer than ``step.min_count`` rows.
    """
    strings = (value.strings if isinstance(value, Tokens) else value).distinct()
    size = len(strings.dictionary)
    codes: npt.NDArray[np.integer] = strings.codes
    if isinstance(value, Tokens):
        codes = count_entries(value.row_count, value.rows, codes, size).indices
    counts = pa.table({"text": strings.dictionary, "rows": np.bincount(codes, minlength=size)})
    counts = counts.drop_null().filter(pc.field("rows") >= step.min_count)
    counts = counts.sort_by([("rows", "descending"), ("text", "ascending")])
    counts = counts.slice(0, step.max_features).sort_by("text")
    return tuple(counts["text"].to_pylist()), counts["rows"].to_numpy()


def _as_strings(value: Strings | Doubles) -> Strings:
    return value if isinstance(value, Strings) else read_strings(pa.array(value))


class OneHot(ColumnOperation):
    """Encodes a column as one 0/1 feature per category.

    In a column of tokens, a row has a 1 for each token that it contains.

    Attributes:
        categories: The categories with a feature of their own.
        other: True if rare and unseen categories share the feature `OUTPUT:other`. That feature exists
            only if the training rows had rare categories, since its weights would otherwise be
            untrained.
        missing: True if missing values have the feature `OUTPUT:missing`. That feature exists only if
            the training rows had missing values.
    """

    accepts = ("category", "tokens", "number", "text")
    produces = "sparse features"
    type: Literal["one_hot"] = "one_hot"
    categories: Vocabulary
    other: bool = False
    missing: bool = False

    @classmethod
    @override
    def fit(
        cls, step: StepConfig, value: Strings | Tokens | Doubles, column: str, output: str
    ) -> Self:
        strings = value if isinstance(value, Tokens) else _as_strings(value)
        if step.categories is None:
            categories, _ = fit_vocabulary(strings, step)
        else:
            normalized = read_strings(pa.array(step.categories)).decode()
            categories = tuple(pc.unique(normalized).drop_null().to_pylist())
        if isinstance(strings, Tokens):
            return cls(column=column, output=output, categories=categories)
        missing = strings.missing
        other = (strings.lookup(pa.array(categories, pa.string())) < 0) & ~missing
        return cls(
            column=column,
            output=output,
            categories=categories,
            other=bool(other.any()),
            missing=bool(missing.any()),
        )

    @cached_property
    def _vocabulary(self) -> pa.Array:
        return pa.array(self.categories, pa.string())

    @override
    def feature_names(self) -> list[str]:
        names = [f"{self.output}={category}" for category in self.categories]
        if self.other:
            names.append(f"{self.output}:other")
        if self.missing:
            names.append(f"{self.output}:missing")
        return names

    @override
    def apply(self, value: Strings | Tokens | Doubles, report: ValueCounts) -> list[Value]:
        size = len(self.categories)
        if isinstance(value, Tokens):
            found = value.strings.lookup(self._vocabulary)
            counts = count_entries(value.row_count, value.rows, found, size)
            report.count("rare", self.column, len(np.unique(value.rows[found < 0])))
            return [Ragged(counts.indptr, counts.indices, np.ones_like(counts.values))]
        strings = _as_strings(value)
        indices = strings.lookup(self._vocabulary)
        unknown = indices < 0
        if unknown.any():
            missing = strings.missing
            unknown &= ~missing
            if self.other:
                indices[unknown] = size
            # A number that is also kept as a number is not lost if its level is unknown.
            if unknown.any() and (isinstance(value, Strings) or self.output == self.column):
                example = quote(strings.dictionary[strings.codes[unknown.argmax()]].as_py())
                report.count(
                    "rare" if self.other else "unseen", self.column, int(unknown.sum()), example
                )
            if self.missing:
                indices[missing] = size + self.other
        return [Ragged.one_hot(indices)]


class Hash(ColumnOperation):
    """Counts categories or tokens in ``features`` hashed buckets, without a vocabulary."""

    accepts = ("category", "tokens", "number", "text")
    produces = "sparse features"
    type: Literal["hash"] = "hash"
    features: Width

    @property
    @override
    def width(self) -> int:
        return self.features

    @override
    def feature_names(self) -> list[str]:
        return [f"{self.output}#{index}/{self.features}" for index in range(self.features)]

    @override
    def apply(self, value: Strings | Tokens | Doubles, report: ValueCounts) -> list[Value]:
        if isinstance(value, Tokens):
            strings = value.strings
            rows = value.rows
            row_count = value.row_count
        else:
            strings = _as_strings(value)
            rows = np.arange(len(strings.codes))
            row_count = len(strings.codes)
        buckets = (hash_strings(strings.dictionary) % np.uint64(self.features)).astype(np.int64)
        buckets[to_mask(strings.dictionary.is_null())] = -1
        return [count_entries(row_count, rows, buckets[strings.codes], self.features)]

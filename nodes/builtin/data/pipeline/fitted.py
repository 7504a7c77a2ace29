"""A fitted pipeline: its stored form, its schema after every step, and the transform itself."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from typing import Annotated, Literal, Self, get_args, override

import numpy as np
import pyarrow as pa
from pydantic import Field, ValidationError, model_validator

from nodes.builtin.data.encoded import FLOAT32_MAX, Encoded, KnownIds, Sparse
from nodes.builtin.data.pipeline.hashing import hash_strings
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations.categories import Hash, OneHot
from nodes.builtin.data.pipeline.operations.dates import DateParts
from nodes.builtin.data.pipeline.operations.ids import MakeIds
from nodes.builtin.data.pipeline.operations.images import EditImages, Normalize
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.operations.lists import SelectSparse, Summarize, Vector
from nodes.builtin.data.pipeline.operations.numbers import (
    Bucketize,
    Clip,
    Impute,
    Log,
    PiecewiseLinear,
    Quantile,
    Scale,
)
from nodes.builtin.data.pipeline.operations.text import TfIdf, Tokenize
from nodes.builtin.data.pipeline.values import (
    FEATURE_KINDS,
    CellError,
    Ints,
    Kind,
    Ragged,
    Value,
    ValueCounts,
)
from nodes.builtin.data.schema import IdSchema
from nodes.errors import DataError
from paramserver.base import Floats, format_columns, join_first, pluralize
from paramserver.config import Section

MAX_WIDTH = 1 << 24
"""The most features of a pipeline."""
ID_KINDS: tuple[Kind, ...] = ("ids", "sparse features")
"""The columns that a sparse model reads as ids."""


class Drop(ColumnOperation):
    """An operation that removes a column, so that the column does not become a feature."""

    accepts = get_args(Kind)
    type: Literal["drop"] = "drop"

    @override
    def outputs(self, kind: Kind) -> dict[str, Kind]:
        return {}

    @override
    def apply(self, value: Value, report: ValueCounts) -> list[Value]:
        return []


AnyOperation = Annotated[
    Drop | Impute | Log | Clip | Scale | Quantile | Bucketize | PiecewiseLinear | OneHot | Hash
    | DateParts | Tokenize | TfIdf | Vector | Summarize | SelectSparse | MakeIds | EditImages
    | Normalize,
    Field(discriminator="type"),
]  # fmt: skip


@dataclass(frozen=True)
class Column:
    """The description of one column as it is between two steps of the pipeline.

    Attributes:
        kind: Its type.
        source: The input column that it derives from.
        steps: The operations that led to it.
    """

    kind: Kind
    source: str
    steps: tuple[ColumnOperation, ...] = ()

    @property
    def width(self) -> int:
        """The number of model features in this column, or 0 if it needs more preprocessing."""
        if self.kind in ("dense features", "sparse features"):
            return self.steps[-1].width
        return int(self.kind == "feature")


def advance(schema: dict[str, Column], operation: ColumnOperation) -> list[str]:
    """Update the columns in ``schema`` as ``operation`` changes them, and return the new names.

    Raises:
        ValueError: The operation does not fit the schema.
    """
    column = schema.get(operation.column)
    if column is None or column.kind not in operation.accepts:
        raise ValueError(f"no column {operation.column!r} of type {operation.accepts[0]}")
    if operation.output == operation.column:
        del schema[operation.column]
    outputs = operation.outputs(column.kind)
    for name, kind in outputs.items():
        if name in schema:
            raise ValueError(f"a column named {name!r} exists already")
        schema[name] = Column(kind, column.source, (*column.steps, operation))
    return list(outputs)


class FittedStep(Section):
    """The operations that result from fitting one step of `data.pipeline` to its columns.

    All default steps together also form one `FittedStep`.
    """

    name: str
    operations: tuple[AnyOperation, ...]


class FittedPipeline(Section):
    """Turns rows into features, identically in training and prediction.

    The model's input is the dense features followed by the sparse ones, each in column order.

    Attributes:
        version: The version of the stored form.
        inputs: The source columns that it reads, by name.
        stages: The fitted steps, in order.
        notes: What the user should know about the inferred steps, such as columns left out.
        sparse: True if the model reads ids in addition to the dense features. Each sparse feature then
            becomes an id too, which is the hash of the feature's name.
        dense_scale: The factor of the dense features, from `data.rescale_pixels`.
    """

    version: Literal[2] = 2
    inputs: tuple[Input, ...]
    stages: tuple[FittedStep, ...]
    notes: tuple[str, ...] = ()
    sparse: bool = False
    dense_scale: Annotated[float, Field(gt=0, le=1)] = 1.0

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len({source.name for source in self.inputs}) < len(self.inputs):
            raise ValueError("an input column is listed twice")
        for name, column in self.schemas[-1].items():
            if column.kind not in FEATURE_KINDS:
                raise ValueError(f"column {name!r} is not turned into features")
            if column.kind == "ids" and not self.sparse:
                raise ValueError(f"column {name!r} has ids, which only a sparse model reads")
        if self.sparse and not self.id_columns:
            raise ValueError("a sparse model needs a column of ids")
        if self.width > MAX_WIDTH or not (self.width or self.sparse):
            raise ValueError(f"{self.width:,} features are not between 1 and {MAX_WIDTH:,}")
        return self

    def to_json(self) -> str:
        """Serialize the pipeline exactly; equal pipelines give equal text."""
        return self.model_dump_json()

    @classmethod
    def from_json(cls, text: str | bytes) -> Self:
        """Load and validate the untrusted result of `to_json`.

        Raises:
            DataError: It is not a valid pipeline of this version.
        """
        try:
            return cls.model_validate_json(text)
        except ValidationError as error:
            first = error.errors()[0]
            problem = f"{'.'.join(map(str, first['loc']))}: {first['msg']}".removeprefix(": ")
            raise DataError(f"invalid pipeline: {' '.join(problem.split())[:300]}") from None

    @cached_property
    def schemas(self) -> list[dict[str, Column]]:
        """The pipeline's columns by name, before the first step and after each step.

        The columns are ordered by the input column from which they derive.
        """
        schema = {source.name: Column(source.kind, source.name) for source in self.inputs}
        rank = {name: index for index, name in enumerate(schema)}
        schemas = [dict(schema)]
        for stage in self.stages:
            for operation in stage.operations:
                advance(schema, operation)
            schemas.append(dict(sorted(schema.items(), key=lambda item: rank[item[1].source])))
        return schemas

    @cached_property
    def _dense(self) -> dict[str, int]:
        final = self.schemas[-1].items()
        return {name: column.width for name, column in final if column.kind not in ID_KINDS}

    @cached_property
    def _sparse(self) -> dict[str, int]:
        final = () if self.sparse else self.schemas[-1].items()
        return {name: column.width for name, column in final if column.kind == "sparse features"}

    @cached_property
    def id_columns(self) -> dict[str, Column]:
        """The columns that become ids for a sparse model, in the order of the ids within a row."""
        final = self.schemas[-1].items() if self.sparse else ()
        return {name: column for name, column in final if column.kind in ID_KINDS}

    @cached_property
    def fields(self) -> set[str]:
        """The names of the `id_columns` that have exactly one id per row."""
        lists = {one.name for one in self.inputs if one.kind in ("tokens", "list", "sparse")}
        return {
            name
            for name, column in self.id_columns.items()
            if column.source not in lists and not any(isinstance(s, Tokenize) for s in column.steps)
        }

    @cached_property
    def feature_ids(self) -> dict[str, Ints]:
        """The ids that stand for the features of each column of sparse features.

        Each array has one id per feature, and a last id for rows that have none of the features.
        """
        return {
            name: hash_strings(pa.array([*c.steps[-1].feature_names(), f"{name}:none"])).view(
                np.int64
            )
            for name, c in self.id_columns.items()
            if c.kind == "sparse features"
        }

    @property
    def ids(self) -> IdSchema | None:
        """The schema of the ids that the pipeline produces for a sparse model; None for a dense one."""
        if not self.sparse:
            return None
        fixed = len(self.fields) == len(self.id_columns)
        return IdSchema(len(self.fields) if fixed else None)

    @property
    def dense_width(self) -> int:
        """The number of dense features."""
        return sum(self._dense.values())

    @property
    def width(self) -> int:
        """The number of features, dense and sparse, not counting ids."""
        return self.dense_width + sum(self._sparse.values())

    @property
    def image_spans(self) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """The index of each image column's first feature, paired with the image's shape."""
        spans = []
        start = 0
        for name, width in self._dense.items():
            steps = self.schemas[-1][name].steps
            if steps and isinstance(steps[-1], Normalize):
                spans.append((start, steps[-1].format.shape))
            start += width
        return tuple(spans)

    def feature_names(self) -> list[str]:
        """Return a unique name for each feature, such as "age", "age:missing" or "city=Oslo"."""
        names: list[str] = []
        for name in (*self._dense, *self._sparse):
            column = self.schemas[-1][name]
            names += [name] if column.kind == "feature" else column.steps[-1].feature_names()
        seen: Counter[str] = Counter()
        for index, name in enumerate(names):  # column "a=b" can collide with category b of "a"
            seen[name] += 1
            if seen[name] > 1:
                names[index] = f"{name} ({seen[name]})"
        return names

    def describe(self) -> list[str]:
        """Return the lines of a table that shows which columns each step added, changed or removed."""
        rows = [("step", "column", "type", "made by")]
        for index, schema in enumerate(self.schemas):
            label = self.stages[index - 1].name if index else "input"
            before = self.schemas[index - 1] if index else {}
            for name, column in schema.items():
                if column is not before.get(name):
                    steps = " > ".join(vars(step)["type"] for step in column.steps)
                    count = f"{column.width:,} " if column.kind.endswith("features") else ""
                    last = column.steps[-1] if column.steps else None
                    image = last.format if isinstance(last, EditImages | Normalize) else None
                    shape = f" {list(image.shape)}" if image and image.size else ""
                    rows.append((label, name, f"{count}{column.kind}{shape}", steps))
                    label = ""
            for name in before:
                if name not in schema:
                    rows.append((label, name, "removed", ""))
                    label = ""
        total = f"{pluralize(self.width, 'feature')}, of which {self.dense_width:,} dense"
        if self.sparse:
            columns = pluralize(len(self.id_columns), "column")
            total = f"ids from {columns}, and {pluralize(self.width, 'dense feature')}"
        return [*format_columns(rows), total]

    def transform(
        self,
        batch: pa.RecordBatch | pa.Table,
        report: ValueCounts | None = None,
        known_ids: KnownIds | None = None,
    ) -> Encoded:
        """Encode rows as features. A row's features depend on no other row.

        Args:
            batch: Rows with the columns `inputs`, in any order; other columns are ignored.
            report: Collects counts of imputed, unseen and clipped values.
            known_ids: If given, ``report`` also counts the cells for which the model knows none of the
                ids.

        Raises:
            CellError: Cells cannot be read or transformed. The error has the rows' indices in
                ``batch``.
            DataError: A column is absent, or has an incompatible type.
        """
        report = ValueCounts() if report is None else report
        available = set(batch.schema.names)
        if absent := [repr(source.name) for source in self.inputs if source.name not in available]:
            raise DataError(f"missing columns that the model was trained on: {join_first(absent)}")
        values = {source.name: source.read(batch[source.name], report) for source in self.inputs}
        with np.errstate(all="ignore"):  # the features are checked at the end
            for stage in self.stages:
                for operation in stage.operations:
                    apply_operation(operation, values, report)
            dense = self._stack(values, len(batch))
            if self.dense_scale != 1:
                dense *= np.float32(self.dense_scale)
            return Encoded(dense, self._merge(values, report, known_ids))

    def _stack(self, values: dict[str, Value], rows: int) -> Floats:
        by_feature = np.empty((self.dense_width, rows), np.float32)
        first = 0
        for name, width in self._dense.items():
            value = values.pop(name)
            assert isinstance(value, np.ndarray)
            part = by_feature[first : first + width]
            part[...] = value.T
            if np.count_nonzero(np.isfinite(part)) < part.size:
                raise _not_finite(name, np.flatnonzero(~np.isfinite(part).all(axis=0)))
            first += width
        dense = np.empty((rows, self.dense_width), np.float32)
        for start in range(0, rows, 1024):  # transposing in tiles stays in the cache
            dense[start : start + 1024] = by_feature[:, start : start + 1024].T
        return dense

    def _merge(
        self, values: dict[str, Value], report: ValueCounts, known_ids: KnownIds | None
    ) -> Sparse | None:
        parts = []
        first = 0
        for name in self.id_columns or self._sparse:
            part = values[name]
            assert isinstance(part, Ragged)
            finite = np.abs(part.values) <= FLOAT32_MAX
            if not finite.all():
                raise _not_finite(name, np.unique(part.rows[~finite]))
            if name in self.feature_ids:
                part = _to_ids(part, self.feature_ids[name], field=name in self.fields)
            if self.sparse and known_ids is not None:
                report.count("unknown ids", name, _count_unknown(part, known_ids))
            parts.append((part, first))
            first += self._sparse.get(name, 0)
        return _concatenate(parts, first or None) if first or self.sparse else None


def apply_operation(
    operation: ColumnOperation, values: dict[str, Value], report: ValueCounts
) -> None:
    """Apply an operation to the columns ``values`` in place."""
    value = values[operation.column]
    if operation.output == operation.column:
        del values[operation.column]
    names = operation.outputs(operation.accepts[0])
    values.update(zip(names, operation.apply(value, report), strict=True))


def _not_finite(name: str, rows: np.typing.NDArray[np.int64]) -> CellError:
    return CellError(name, rows, "is too far outside the training range to be a finite float32")


def _to_ids(features: Ragged, ids: Ints, *, field: bool) -> Ragged:
    """Replace the indices of sparse features by their ``ids``.

    If ``field`` is true, every row needs exactly one id, so a row without a feature gets ``ids[-1]``.
    """
    if not field:
        return Ragged(features.indptr, ids[features.indices], features.values)
    chosen = np.full(features.row_count, ids[-1])
    chosen[features.rows] = ids[features.indices]
    return Ragged.single(chosen)


def _count_unknown(cells: Ragged, known_ids: KnownIds) -> int:
    """Count the non-empty rows in which every id is unknown to the model.

    Rows with only some unknown ids are not counted, because most texts have a new word or pair.
    """
    ids = cells.indices.astype(np.int64, copy=False)
    lengths = np.diff(cells.indptr)
    unknown = lengths > 0
    unknown[unknown] = ~known_ids(ids[cells.indptr[:-1][unknown]])  # the first id settles most rows
    rows = np.repeat(np.flatnonzero(unknown), lengths[unknown])
    unknown[rows[known_ids(ids[np.repeat(unknown, lengths)])]] = False
    return int(unknown.sum())


def _concatenate(parts: Sequence[tuple[Ragged, int]], width: int | None) -> Sparse:
    """Join sparse matrices side by side. Each part comes with the offset of its first column.

    If ``width`` is None, the indices are int64 ids instead of column numbers.
    """
    indptr = reduce(np.add, (part.indptr for part, _ in parts))
    indices = np.empty(indptr[-1], "i4" if width else "i8")
    values = np.empty(indptr[-1], np.float32)
    cursor = indptr[:-1].copy()
    for part, first in parts:
        length = np.diff(part.indptr)
        targets = cursor
        if not (length == 1).all():
            targets = np.repeat(cursor - part.indptr[:-1], length) + np.arange(len(part.indices))
        indices[targets] = part.indices + first
        values[targets] = part.values
        cursor += length
    return Sparse(indptr, indices, values, width)

"""The preprocessing steps that convert categories, integers and tokens to ids for a sparse model."""

from __future__ import annotations

from typing import Literal, Self, override

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.pipeline.config import Digits, IdScale, StepConfig
from nodes.builtin.data.pipeline.hashing import hash_strings, string_ids
from nodes.builtin.data.pipeline.inputs import Input, read_strings
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.operations.lists import Index
from nodes.builtin.data.pipeline.values import Ragged, Strings, Tokens, Value, ValueCounts
from nodes.builtin.data.readers.in_memory import SPARSE_COLUMN
from nodes.builtin.data.readers.tabular.cells import parse_numbers, without_missing
from paramserver.base import Doubles


class MakeIds(ColumnOperation):
    """Converts every value to an id, without a vocabulary.

    The id is the value itself if that is an integer, and otherwise its hash, plus the column's offset.

    Tokens keep their order and their repeats. A missing category has an id of its own.

    Attributes:
        offset: The number that is added to each id, with wraparound, to keep the ids of different
            columns apart. It is the hash of the output's name, or 0 for `SPARSE_COLUMN`, so that the
            ids of LIBSVM rows are their indices.
        scale: How the value that goes with each id is scaled. That value is 1, unless the column
            consists of sparse rows.
        digits: The significant digits to which a cell is rounded if it is a number, or None.
    """

    accepts = ("category", "id", "tokens", "sparse", "number")
    produces = "ids"
    type: Literal["ids"] = "ids"
    offset: Index
    scale: IdScale
    digits: Digits | None = None

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: object, column: str, output: str) -> Self:
        offset = int(hash_strings(pa.array([output])).view(np.int64)[0])
        offset = 0 if output == SPARSE_COLUMN else offset
        return cls(
            column=column, output=output, offset=offset, scale=step.scale, digits=step.digits
        )

    @override
    def apply(self, value: Strings | Tokens | Ragged | Doubles, report: ValueCounts) -> list[Value]:
        entries = self._entries(value, report)
        values = entries.values
        if self.scale == "log":
            values = np.sign(values) * np.log1p(np.abs(values))
        elif self.scale == "l2":
            rows = entries.rows
            norms = np.sqrt(np.bincount(rows, np.square(values, dtype=np.float64)))
            values = values / np.where(norms > 0, norms, 1)[rows]
        return [Ragged(entries.indptr, entries.indices + np.int64(self.offset), values)]

    def _entries(self, value: Strings | Tokens | Ragged | Doubles, report: ValueCounts) -> Ragged:
        if self.digits is not None and not isinstance(value, Tokens | Ragged):
            strings = value if isinstance(value, Strings) else read_strings(pa.array(value))
            return Ragged.single(string_ids(_round(strings.dictionary, self.digits))[strings.codes])
        if isinstance(value, Strings):
            return Input(name=self.column, kind="id").ids_of(value, report)
        if isinstance(value, Tokens):
            order = np.argsort(value.rows, kind="stable")
            ids = string_ids(value.strings.dictionary)[value.strings.codes[order]]
            return Ragged.from_rows(value.row_count, value.rows, ids, np.ones(len(ids), np.float32))
        if not isinstance(value, Ragged):
            return Input(name=self.column, kind="id").read_ids(pa.array(value), report)
        missing = np.isnan(value.values)
        if missing.any():  # absent, like any other index
            known = ~missing
            rows = value.rows[known]
            return Ragged.from_rows(
                value.row_count, rows, value.indices[known], value.values[known]
            )
        return value


def _round(cells: pa.Array, digits: int) -> pa.Array:
    """Round each numeric string to ``digits`` significant digits.

    Numbers are first converted to float32, so that the result does not depend on whether a file stored
    them with 32 or 64 bits.
    """
    numbers = parse_numbers(cells).astype(np.float32)
    rounded = pa.array([f"{number:z.{digits}g}" for number in numbers.tolist()], pa.string())
    return pc.if_else(np.isnan(numbers), without_missing(cells), rounded)

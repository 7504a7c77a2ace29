"""Recovers the values behind the ids of a sparse model.

A model file has only the hashes of string ids, and ONNX can neither hash a string nor read its bytes.
The exported graph therefore looks strings up in a vocabulary, which comes from the training data.

The vocabulary is complete if it explains the id of every row of the sparse tables. Any other value then
has no row, and reads as zeros in `predict` too. An incomplete vocabulary is refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.paths import exists
from nodes.builtin.data.pipeline.fitted import Column, FittedPipeline
from nodes.builtin.data.pipeline.hashing import MISSING_ID, string_ids
from nodes.builtin.data.pipeline.inputs import read_strings
from nodes.builtin.data.pipeline.operations.ids import MakeIds
from nodes.builtin.data.pipeline.values import Ints, Ragged, Strings, Tokens, ValueCounts
from nodes.builtin.data.sources import read_for_model
from nodes.builtin.inference.evaluation import data_paths
from nodes.builtin.inference.trained import TrainedModel
from nodes.errors import ModelError
from paramserver.base import pluralize, suppress_echo
from paramserver.config import expand_path, ids_of

MAX_INFERRED_INTEGER = 1 << 40
"""The distance from its column's offset within which an id is assumed to encode an integer.

The hash of a string falls into this range only once in 8 million cases.
"""


class Vocabulary:
    """The values of a sparse model's id columns for which the model has a row.

    Attributes:
        columns: For each column of ids, the id of each value, spelled as `read_strings` spells it.
        unknown: An id without a row.
    """

    def __init__(self, trained: TrainedModel, pipeline: FittedPipeline) -> None:
        self._trained = trained
        self._inputs = {one.name: one for one in pipeline.inputs}
        self._columns = {n: c for n, c in pipeline.id_columns.items() if c.kind == "ids"}
        keys = [ids_of(table.arrays[0]) for table in trained.rows.values()]
        self._ids = np.unique(np.concatenate([np.empty(0, np.int64), *keys]))
        self._explained = np.zeros(len(self._ids), np.bool_)
        for ids in pipeline.feature_ids.values():
            self._find(ids)
        self.unknown = int(np.setdiff1d(np.arange(len(self._ids) + 1), self._ids)[0])
        self.columns: dict[str, dict[str, int]] = {name: {} for name in self._columns}
        for name, column in self._columns.items():
            values = self._ids - _offset(column)
            small = (values > -MAX_INFERRED_INTEGER) & (values < MAX_INFERRED_INTEGER)
            self._find(np.array([MISSING_ID]) + _offset(column))
            if self._inputs[column.source].kind == "sparse":
                self._explained |= small
            else:
                self._add(name, pa.array(values[small]).cast(pa.string()))

    def complete(self, data: Sequence[Any], sql: str | None) -> None:
        """Scan ``data`` to find the original value behind each id in the model's sparse tables.

        Ids are hashes, but the ONNX graph looks up the values themselves. By default the run's
        training file is read.

        Raises:
            ModelError: Some ids remain unexplained.
            DataError: The data cannot be read.
        """
        if not any(self._inputs[one.source].kind != "sparse" for one in self._columns.values()):
            return  # the graph takes the indices of sparse rows as they are
        trained = self._trained
        if not data and not self._explained.all():
            path = data_paths(trained.path).get("path")
            data = [path] if isinstance(path, str) and exists(expand_path(path)) else []
        options = replace(trained.input_options(sql=sql), labeled=True, observe=self._observe)
        for source in data:
            with suppress_echo(), read_for_model(source, trained.schema, options) as inputs:
                for _ in inputs.batches:
                    pass
        if lacking := int((~self._explained).sum()):
            raise ModelError(
                f"{trained.path}: has only the hashes of {pluralize(lacking, 'id')}, and ONNX needs "
                "their values: pass each file that the model was trained on with --data, or export "
                "the network alone with --no-preprocessing"
            )

    def _observe(self, batch: pa.RecordBatch) -> None:
        report = ValueCounts(strict=False)
        for name, column in self._columns.items():
            source = self._inputs[column.source]
            source = (
                source.model_copy(update={"kind": "category"}) if source.kind == "id" else source
            )
            value = source.read(batch[source.name], report)
            for step, following in zip(column.steps, column.steps[1:], strict=False):
                outputs = zip(step.outputs(step.accepts[0]), step.apply(value, report), strict=True)
                value = dict(outputs)[following.column]
            if isinstance(value, Ragged):
                self._find(value.indices + _offset(column))
                continue
            value = value.strings if isinstance(value, Tokens) else value
            strings = value if isinstance(value, Strings) else read_strings(pa.array(value))
            self._add(name, pc.unique(strings.dictionary).drop_null())

    def _add(self, name: str, strings: pa.Array) -> None:
        ids = string_ids(strings) + _offset(self._columns[name])
        found = self._find(ids)
        self.columns[name].update(
            zip(strings.filter(found).to_pylist(), ids[found].tolist(), strict=True)
        )

    def _find(self, ids: Ints) -> np.typing.NDArray[np.bool_]:
        """Return a mask of the ``ids`` that have a row, and mark their original values as known."""
        positions = np.searchsorted(self._ids, ids)
        found = positions < len(self._ids)
        found[found] = self._ids[positions[found]] == ids[found]
        self._explained[positions[found]] = True
        return found


def _offset(column: Column) -> np.int64:
    step = column.steps[-1]
    assert isinstance(step, MakeIds)
    return np.int64(step.offset)

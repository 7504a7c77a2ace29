"""Turns the JSON rows of several requests into predictions with one forward pass. No I/O."""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nodes.builtin.data.arrays.source import scale_rows
from nodes.builtin.data.column_names import normal_form
from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.readers.tabular.nested import MAX_FIELDS, MAX_JSON_DEPTH
from nodes.builtin.data.tabular.model_inputs import load_pipeline, reading_as_trained
from nodes.builtin.inference.inputs import MAX_BATCH_VALUES
from nodes.builtin.inference.serving.costs import (
    BATCH_COST,
    NUMBER_COST,
    CellCosts,
    RequestTooLarge,
)
from nodes.builtin.inference.trained import Predictions, TrainedModel
from nodes.builtin.models.forward import MAX_BATCH_ROWS, EngineForward, ForwardPass
from nodes.errors import DataError, ModelError
from paramserver.base import Floats, suppress_echo
from paramserver.config import is_deeper
from paramserver.errors import UserError

MAX_ROWS = 10_000
MAX_RESPONSE_BYTES = 16 << 20

Rows = Sequence[Any]
Outcome = list[dict[str, Any]] | UserError
"""The prediction for each row of a request, or what is wrong with the request."""

_NUMBERS = (int, float, bool, type(None))
_TEXT = (str, type(None))
_INTEGERS = (int, type(None))


class RequestPart(NamedTuple):
    """Consecutive rows of a request that fit one batch, with the first one's index and their cost."""

    start: int
    rows: Rows
    cost: int


class Predictor:
    """Computes the same predictions as `TrainedModel.predict` for a batch of requests.

    No request affects the result of another.

    Args:
        trained: The model.
        forward: Its forward pass on a device; None for NumPy.

    Attributes:
        max_rows: The maximum number of rows in one request.
        batch_rows: The largest number of rows for which batching is worthwhile.

    Raises:
        ModelError: The model cannot be served.
    """

    def __init__(self, trained: TrainedModel, forward: ForwardPass | None = None) -> None:
        trained.require_one_prediction_per_row()
        trained.require_raw_columns()
        self._options = trained.input_options()
        self._trained = trained
        self._forward = forward
        schema = trained.schema
        # A number has up to 26 characters, and a multi-label answer may name each class twice.
        names = len(json.dumps(schema.target_names or trained.class_names))
        answer_bytes = 64 + 26 * schema.outputs + 2 * names
        self.max_rows = max(min(MAX_ROWS, MAX_RESPONSE_BYTES // answer_bytes), 1)
        self._row_cost = NUMBER_COST * (schema.features + answer_bytes)
        if not isinstance(forward, EngineForward):  # which has allocated its activations already
            activations = sum(math.prod(layer.outputs) for layer in trained.model.layers)
            self._row_cost += NUMBER_COST * activations
        self.batch_rows = max(min(MAX_BATCH_ROWS, MAX_BATCH_VALUES // max(schema.features, 1)), 1)
        self._tabular = schema.tabular
        self._classes = trained.class_names
        self._pipeline = load_pipeline(schema.tabular) if schema.tabular is not None else None
        self._cell_costs = CellCosts(trained.model, self._pipeline)
        self._plain_types: dict[str, tuple[type, ...]] = {}
        self._texts: list[str] = []
        self._has_commas = (
            reading_as_trained(self._tabular, self._options.config).config.decimal == ","
        )
        if self._tabular is None or self._pipeline is None:
            return
        for source in self._pipeline.inputs:
            if source.kind == "image":
                raise ModelError(
                    f"{trained.path}: column {source.name!r} names image files, which would let "
                    "clients read this machine's files: it cannot be served"
                )
            kind = "number" if source.is_unix_time else source.kind
            numbers = {"number": _NUMBERS, "id": _INTEGERS}.get(kind, ())
            is_text = source.kind in ("category", "id", "text") and not source.numeric
            self._plain_types[source.name] = _TEXT if is_text else numbers
            self._texts += [source.name] if is_text else []

    def describe(self) -> dict[str, Any]:
        """Return what a request's rows must contain, and what the predictions mean."""
        schema = self._trained.schema
        description: dict[str, Any] = {"task": schema.task, "max_rows": self.max_rows}
        if self._pipeline is not None:
            description["columns"] = {one.name: one.kind for one in self._pipeline.inputs}
        else:
            description["shape"] = schema.shape
        if self._options.named_inputs:
            description["inputs"] = self._options.named_inputs
        if schema.target_names:
            description["targets"] = schema.target_names
        return description | ({"classes": self._classes} if self._classes else {})

    def split(self, rows: Rows) -> Iterator[RequestPart]:
        """Yield a request in one or more parts, each of which `predict` computes in bounded memory.

        Raises:
            RequestTooLarge: The request has too many rows or columns, or a row is too large.
            DataError: A value has a type that its column cannot have.
        """
        if len(rows) > self.max_rows:
            raise RequestTooLarge(f"{len(rows):,} rows: send at most {self.max_rows:,} per request")
        if self._options.named_inputs:  # each row gets the keys of all the others
            keys = {key for row in rows if type(row) is dict for key in row}
            if len(keys) > self._trained.schema.features + MAX_FIELDS:
                raise RequestTooLarge(f"{len(keys):,} columns: send only the model's inputs")
        start = 0
        total = 0
        for index, row in enumerate(rows):
            cost = self._row_cost + self._cell_costs.of_row(index, self._cells(row))
            if total and (total + cost > BATCH_COST or index - start == self.batch_rows):
                yield RequestPart(start, rows[start:index], total)
                start = index
                total = 0
            total += cost
        yield RequestPart(start, rows[start:], total)

    def _cells(self, row: Any) -> Iterable[tuple[str, Any]]:
        """Return the values of a row that will be read, with the names of their columns."""
        if self._tabular is None:
            if type(row) is not dict or not self._options.named_inputs:
                return [("", row)]
            inputs = tuple(self._options.named_inputs)
            return [(key, row[key] if key.startswith(inputs) else None) for key in row]
        if type(row) is dict:
            return [(name, row.get(name) or _field(row, name)) for name in self._plain_types]
        if type(row) is not list:
            return []
        names = self._plain_types if len(row) == len(self._plain_types) else self._tabular.layout
        return zip(names, row, strict=False)  # the reader refuses a wrong length

    def predict(self, requests: Sequence[Rows], counts: ValueCounts | None = None) -> list[Outcome]:
        """Return the predictions or the error of each request. This call blocks while it computes.

        Requests whose values need no parsing are preprocessed together, and share one forward pass. The
        other requests are read one at a time, which takes milliseconds each. If the shared pass fails,
        its requests are also read one at a time, so that only the invalid ones get an error.

        Unusual values in successful requests, such as unknown categories, are added to ``counts``.
        """
        counts = counts or ValueCounts()
        outcomes: dict[int, Outcome] = {}
        plain = [index for index, rows in enumerate(requests) if self._is_plain(rows)]
        rows = [row for index in plain for row in requests[index]]
        if 0 < len(rows) <= self.batch_rows:
            with contextlib.suppress(UserError, ValueError, TypeError, OverflowError):
                features, ids = self._encode(rows, found := ValueCounts())
                outputs = self._trained.run_preprocessed(features, self._forward, ids=ids)
                predictions = iter(self._format(self._trained.postprocess(outputs)))
                outcomes = {i: [next(predictions) for _ in requests[i]] for i in plain}
                counts.add(found)
        return [outcomes.get(i) or self._predict_alone(r, counts) for i, r in enumerate(requests)]

    def _is_plain(self, rows: Rows) -> bool:
        if self._tabular is None:
            return not (rows and type(rows[0]) is dict)
        for row in rows:
            if type(row) is not dict:
                return False
            for name, kinds in self._plain_types.items():
                if type(row.get(name, ...)) not in kinds and type(_field(row, name)) not in kinds:
                    return False
            if self._tabular.reading > 1 and any(
                _has_other_form(_field(row, n)) for n in self._texts
            ):
                return False
            if self._has_commas and any(_may_be_number(_field(row, n)) for n in self._plain_types):
                return False
        return True

    def _encode(self, rows: Rows, counts: ValueCounts) -> tuple[Floats, IdBatch | None]:
        schema = self._trained.schema
        if self._pipeline is None:
            x = np.array(rows)
            if x.dtype.kind not in "iuf" or x.shape[1:] not in (schema.shape, (schema.features,)):
                raise ValueError("not an array of the model's shape")
            return scale_rows(x.reshape(len(x), -1), schema), None
        columns = {}
        for name, kinds in self._plain_types.items():
            values = [row[name] if name in row else _field(row, name) for row in rows]
            exact = pa.string() if kinds is _TEXT else pa.int64()
            columns[name] = (
                np.array(values, float) if kinds is _NUMBERS else pa.array(values, exact)
            )
        encoded = self._pipeline.transform(
            pa.record_batch(columns), counts, self._options.known_ids
        )
        return encoded.to_dense(), encoded.id_batch()

    def _predict_alone(self, rows: Rows, counts: ValueCounts) -> Outcome:
        if not rows:
            return []
        if is_deeper(rows, MAX_JSON_DEPTH):
            return DataError("a value is nested too deeply")
        try:
            data = self._select_columns(rows)
            found = ValueCounts()
            with suppress_echo():
                outputs = self._trained.compute_outputs(data, self._forward, found)
        except UserError as error:  # a client cannot change the recipe
            return DataError(error.problem)
        counts.add(found)
        return self._format(self._trained.postprocess(outputs))

    def _select_columns(self, rows: Rows) -> Rows:
        """Reduce rows that are JSON objects to the columns that the model reads.

        An absent column raises `DataError`. Otherwise a misspelled name would silently be treated as
        a missing value.
        """
        tabular = self._tabular
        if self._options.named_inputs and all(isinstance(row, dict) for row in rows):
            return [dict(self._cells(row)) for row in rows]
        if tabular is None or not any(isinstance(row, dict) for row in rows):
            return rows
        for index, row in enumerate(rows):
            if not isinstance(row, dict):
                raise DataError(f"row {index}: expected an object, like the other rows")
            if absent := [name for name in self._plain_types if _field(row, name) is ...]:
                raise DataError(f"row {index}: no column {absent[0]!r}; send null if it is unknown")
        if not tabular.named:
            return [[_field(row, name) for name in self._plain_types] for row in rows]
        return [{name: _field(row, name) for name in self._plain_types} for row in rows]

    def _format(self, results: Predictions) -> list[dict[str, Any]]:
        rows = results.tolist()
        classes = self._classes
        if targets := self._trained.schema.target_names:
            return [{"y": dict(zip(targets, row, strict=True))} for row in rows]
        if not classes:
            return [{"y": row if len(row) > 1 else row[0]} for row in rows]
        key = "classes" if self._trained.schema.task == "multilabel" else "class"
        name = self._trained.name_classes
        return [
            {key: name(row), "probabilities": dict(zip(classes, row, strict=True))} for row in rows
        ]


def _field(row: dict[str, Any], name: str) -> Any:
    """Return the value of a column such as "user.age" in a flat or nested row; `...` if it is absent.

    All fields of an object that is null are null.
    """
    if name in row:
        return row[name]
    for end in (index for index, letter in enumerate(name) if letter == "."):
        inner = row.get(name[:end], ...)
        value = _field(inner, name[end + 1 :]) if isinstance(inner, dict) else ...
        if inner is None or value is not ...:
            return None if inner is None else value
    return ...


def _has_other_form(value: object) -> bool:
    """Return True for a string that the reader would convert to its `normal_form`."""
    return isinstance(value, str) and normal_form(value) != value


def _may_be_number(value: object) -> bool:
    """Return True for a category such as "1,5", which a reader of decimal commas would respell."""
    return isinstance(value, str) and ("," in value or "." in value)

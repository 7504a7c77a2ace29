"""Streams a file, a data frame or an array as a trained model's preprocessed inputs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from nodes.builtin.data.encoded import Encoded, IdBatch, Labels
from nodes.builtin.data.interface import InputOptions, ModelInputs
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.sources import read_for_model
from nodes.builtin.models.forward import MAX_BATCH_ROWS
from paramserver.base import Floats

MAX_BATCH_VALUES = 1 << 22
"""Sparse rows are made dense in batches of at most this many values, or one row."""


class InputBatch(NamedTuple):
    """Some preprocessed rows.

    Attributes:
        x: float32 features [rows, features].
        y: Their labels, if those were asked for.
        ids: Their ids, if the model reads any.
        weights: Their sample weights, if labels were asked for and the data has any.
    """

    x: Floats
    y: Labels | None
    ids: IdBatch | None = None
    weights: Floats | None = None


InputBatches = ModelInputs[InputBatch]


@contextlib.contextmanager
def open_inputs(data: Any, schema: Schema, options: InputOptions) -> Iterator[InputBatches]:
    """Open data as a trained model's preprocessed inputs, in batches that each fit one forward pass."""
    with read_for_model(data, schema, options) as inputs:
        batches = (batch for x, y in inputs.batches for batch in _split(x, y))
        yield ModelInputs(
            inputs.rows, batches, inputs.files, inputs.weights, inputs.keeps_rows, inputs.kept
        )


def _split(x: Encoded, y: Labels | None) -> Iterator[InputBatch]:
    step = min(max(MAX_BATCH_VALUES // max(x.width, 1), 1), MAX_BATCH_ROWS)
    for start in range(0, len(x), step):
        rows = slice(start, start + step)
        part = x[rows]
        yield InputBatch(
            part.to_dense(), None if y is None else y[rows], part.id_batch(), part.weights
        )

"""Inference: a model's forward pass in float64 with NumPy, or in float32 on a device."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.models.execution import Activations, Parameters, plan_activations
from nodes.builtin.models.model import Model
from nodes.builtin.models.row_buffers import SparseInput
from nodes.errors import ModelError
from paramserver.base import Doubles, Floats
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.reference.float64 import Float64Engine

MAX_BATCH_ROWS = 1024
PLAN_CACHE_SIZE = 8
"""The number of batch sizes for which `HostForward` caches the buffer layout."""


class ForwardPass(Protocol):
    """A function that runs a model's forward pass with a fixed set of weights."""

    def __call__(self, x: Floats, ids: IdBatch | None = None, /) -> Doubles:
        """Return the model's outputs [rows, width] for the preprocessed examples `x` [rows, inputs].

        A model with sparse layers also needs the examples' `ids`.
        """


class RowLookup(Protocol):
    """A sparse table for inference, such as `paramserver.checkpoint.rows.MappedRows`."""

    def lookup(self, ids: npt.NDArray[np.int64], /) -> Floats:
        """Return the row of each id, as an array [ids, dim]. An id without a row gets zeros."""


class RowTable(RowLookup, Protocol):
    """The sparse table of a trained model, which also knows which ids it has."""

    def contains(self, ids: npt.NDArray[np.int64], /) -> npt.NDArray[np.bool_]:
        """Return a mask of the ids that have a row."""

    def __len__(self) -> int:
        """Return the number of rows."""


class HostForward:
    """A `ForwardPass` that runs in NumPy. It keeps no activations between calls, so it is thread-safe.

    It computes in float64 because float32 sums depend on the BLAS library and the batch size. In
    float32, a logit would vary by about 1e-6, and a probability by 2e-5 or more if the logits are
    large.

    Args:
        model: The model to run.
        weights: float32 [model.size].
        tables: The model's sparse tables by name.
    """

    def __init__(
        self, model: Model, weights: Floats, tables: Mapping[str, RowLookup] | None = None
    ) -> None:
        self._tables = tables or {}
        self._model = model
        self._engine = Float64Engine()
        self._weights = Parameters(model, self._engine.empty((model.size,)))
        self.set_weights(weights)
        self._rows = model.max_batch_rows(MAX_BATCH_ROWS)
        self._plan = lru_cache(PLAN_CACHE_SIZE)(partial(plan_activations, model, training=False))

    def set_weights(self, weights: Floats) -> None:
        """Replace the dense weights, float32 [model.size]. No forward pass may run meanwhile."""
        self._engine.upload(self._weights.flat, weights)

    def __call__(self, x: Floats, ids: IdBatch | None = None) -> Doubles:
        """Return the outputs [rows, width] for preprocessed examples `x` [rows, inputs]."""
        results = np.empty((len(x), self._model.width))
        for start in range(0, len(x), self._rows):
            batch = x[start : start + self._rows]
            activations = Activations(self._engine, self._model, self._plan(len(batch)))
            _load_rows(activations, self._tables, ids, slice(start, start + len(batch)))
            value = self._engine.empty(batch.shape)
            self._engine.upload(value, batch)
            outputs = activations.forward(value, self._weights, training=False)
            download_outputs(self._engine, outputs, results[start : start + len(batch)])
        return results


class EngineForward:
    """A `ForwardPass` that runs on a device, in batches. Use it only from the engine's thread.

    Args:
        engine: The engine to compute on.
        model: The model to run.
        weights: float32 [model.size].
        tables: The model's sparse tables by name. Only the rows of one batch are on the device.
    """

    def __init__(
        self,
        engine: Engine,
        model: Model,
        weights: Floats,
        tables: Mapping[str, RowLookup] | None = None,
    ) -> None:
        self._tables = tables or {}
        self._engine = engine
        self._model = model
        self._rows = model.max_batch_rows(MAX_BATCH_ROWS)
        self._input = engine.empty((self._rows, model.inputs))
        self._activations = Activations(
            engine, model, plan_activations(model, self._rows, training=False)
        )
        self._weights = Parameters(model, engine.empty((model.size,)))
        self.set_weights(weights)

    def set_weights(self, weights: Floats) -> None:
        """Replace the dense weights, float32 [model.size]. No forward pass may run meanwhile."""
        self._engine.upload(self._weights.flat, weights)
        self._engine.wait()

    def __call__(self, x: Floats, ids: IdBatch | None = None) -> Doubles:
        """Return the outputs [rows, width] for preprocessed examples `x` [rows, inputs]."""
        results = np.empty((len(x), self._model.width), np.float32)
        for start in range(0, len(x), self._rows):
            batch = slice(start, start + self._rows)
            _load_rows(self._activations, self._tables, ids, batch)
            value = self._input.view(0, (len(x[batch]), self._model.inputs))
            self._engine.upload(value, x[batch])
            outputs = self._activations.forward(value, self._weights, training=False)
            download_outputs(self._engine, outputs, results[batch])
        return results.astype(np.float64)


def _load_rows(
    activations: Activations, tables: Mapping[str, RowLookup], ids: IdBatch | None, examples: slice
) -> None:
    """Look up the sparse table rows that the given `examples` need, and upload them to the device.

    The function does nothing if the model has no sparse layer.
    """
    if activations.sparse is None:
        return
    if ids is None:
        raise ModelError("the model reads ids, but the input has none")
    batch = ids if examples.start == 0 and examples.stop >= len(ids) else ids[examples]
    rows = {name: table.lookup(batch.ids) for name, table in tables.items()}
    activations.sparse.load(SparseInput(batch, rows))


def download_outputs(engine: Engine, outputs: Sequence[Array], out: npt.NDArray[Any]) -> None:
    """Copy a model's outputs from the device into `out` [rows, width], and wait for the copies.

    The outputs of several heads are concatenated along the columns.
    """
    parts = [np.empty((len(out), output.size // len(out)), out.dtype) for output in outputs]
    for output, part in zip(outputs, parts, strict=True):
        engine.download(output, part)
    engine.wait()
    np.concatenate(parts, axis=1, out=out)

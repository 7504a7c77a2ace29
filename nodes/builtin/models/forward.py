"""Inference: a model's forward pass in float64 with NumPy, or in float32 on a device."""

from __future__ import annotations

from abc import ABC, abstractmethod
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


class RowLookup(Protocol):
    """A sparse table for inference, such as `paramserver.checkpoint.rows.MappedRows`."""

    def lookup(self, ids: npt.NDArray[np.int64], /) -> Floats:
        """Return the row of each id, as an array [ids, dim]. An id without a row gets zeros."""


Tables = Mapping[str, RowLookup]


class ForwardPass(ABC):
    """A function that runs a model's forward pass in batches, with a fixed set of weights."""

    _dtype: type[np.floating] = np.float32

    def __init__(
        self, engine: Engine, model: Model, weights: Floats, tables: Tables | None
    ) -> None:
        self._tables = tables or {}
        self._engine = engine
        self._model = model
        self._rows = model.max_batch_rows(MAX_BATCH_ROWS)
        self._weights = Parameters(model, engine.empty((model.size,)))
        self._engine.upload(self._weights.flat, weights)
        self._engine.wait()

    def __call__(self, x: Floats, ids: IdBatch | None = None) -> Doubles:
        """Return the model's outputs [rows, width] for the preprocessed examples `x` [rows, inputs].

        A model with sparse layers also needs the examples' `ids`.
        """
        results = np.empty((len(x), self._model.width), self._dtype)
        for start in range(0, len(x), self._rows):
            batch = slice(start, start + self._rows)
            inputs, activations = self._buffers(len(x[batch]))
            if activations.sparse is not None:
                activations.sparse.load(self._look_up(ids, batch))
            self._engine.upload(inputs, x[batch])
            outputs = activations.forward(inputs, self._weights, training=False)
            download_outputs(self._engine, outputs, results[batch])
        return results.astype(np.float64, copy=False)

    def _look_up(self, ids: IdBatch | None, examples: slice) -> SparseInput:
        """Return the ids of the given `examples`, with their rows of each sparse table."""
        if ids is None:
            raise ModelError("the model reads ids, but the input has none")
        batch = ids if len(ids) <= self._rows else ids[examples]
        rows = {name: table.lookup(batch.ids) for name, table in self._tables.items()}
        return SparseInput(batch, rows)

    @abstractmethod
    def _buffers(self, rows: int) -> tuple[Array, Activations]:
        """Return the input array [rows, inputs] and the activations for one batch."""


class HostForward(ForwardPass):
    """A `ForwardPass` that runs in NumPy. It keeps no activations between calls, so it is thread-safe.

    It computes in float64 because float32 sums depend on the BLAS library and the batch size. In
    float32, a logit would vary by about 1e-6, and a probability by 2e-5 or more if the logits are
    large.

    Args:
        model: The model to run.
        weights: float32 [model.size].
        tables: The model's sparse tables by name.
    """

    _dtype = np.float64

    def __init__(self, model: Model, weights: Floats, tables: Tables | None = None) -> None:
        super().__init__(Float64Engine(), model, weights, tables)
        self._plan = lru_cache(PLAN_CACHE_SIZE)(partial(plan_activations, model, training=False))

    def _buffers(self, rows: int) -> tuple[Array, Activations]:
        inputs = self._engine.empty((rows, self._model.inputs))
        return inputs, Activations(self._engine, self._model, self._plan(rows))


class EngineForward(ForwardPass):
    """A `ForwardPass` that runs on a device, in batches. Use it only from the engine's thread.

    Args:
        engine: The engine to compute on.
        model: The model to run.
        weights: float32 [model.size].
        tables: The model's sparse tables by name. Only the rows of one batch are on the device.
    """

    def __init__(
        self, engine: Engine, model: Model, weights: Floats, tables: Tables | None = None
    ) -> None:
        super().__init__(engine, model, weights, tables)
        self._input = engine.empty((self._rows, model.inputs))
        plan = plan_activations(model, self._rows, training=False)
        self._activations = Activations(engine, model, plan)

    def _buffers(self, rows: int) -> tuple[Array, Activations]:
        return self._input.view(0, (rows, self._model.inputs)), self._activations


def download_outputs(engine: Engine, outputs: Sequence[Array], out: npt.NDArray[Any]) -> None:
    """Copy a model's outputs from the device into `out` [rows, width], and wait for the copies.

    The outputs of several heads are concatenated along the columns.
    """
    parts = [np.empty((len(out), output.size // len(out)), out.dtype) for output in outputs]
    for output, part in zip(outputs, parts, strict=True):
        engine.download(output, part)
    engine.wait()
    np.concatenate(parts, axis=1, out=out)

"""A model's forward pass: in float64 with numpy alone, and in float32 on an engine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.models.execution import Activations, Parameters, plan_activations
from nodes.models.model import Model
from paramserver.base.arrays import Doubles, Floats
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.reference.float64 import Float64Engine

Forward = Callable[[Floats], Doubles]
"""Maps prepared rows [rows, inputs] to the model's outputs [rows, width]."""

MAX_BATCH_ROWS = 1024
PLAN_CACHE_SIZE = 8
"""How many numbers of rows `HostForward` remembers the plan of buffers for."""


class HostForward:
    """The forward pass in numpy; it keeps no rows between calls, so that threads may share it.

    It computes in float64, because float32 sums depend on the BLAS and on how many rows come at
    once: by some 1e-6 in an output, and by that times its size, 2e-5 and more, in a probability.
    """

    def __init__(self, model: Model, weights: Floats) -> None:
        self._model = model
        self._engine = Float64Engine()
        self._weights = Parameters(model, self._engine.empty((model.size,)))
        self._engine.upload(self._weights.flat, weights)
        self._rows = model.max_batch_rows(MAX_BATCH_ROWS)
        self._plan = lru_cache(PLAN_CACHE_SIZE)(partial(plan_activations, model, training=False))

    def __call__(self, x: Floats) -> Doubles:
        """Compute the outputs of prepared rows."""
        found = np.empty((len(x), self._model.width))
        for start in range(0, len(x), self._rows):
            part = x[start : start + self._rows]
            activations = Activations(self._engine, self._model, self._plan(len(part)))
            value = self._engine.empty(part.shape)
            self._engine.upload(value, part)
            outputs = activations.forward(value, self._weights, training=False)
            download_outputs(self._engine, outputs, found[start : start + len(part)])
        return found


class EngineForward:
    """The forward pass on a device, some rows at a time; it belongs to the engine's thread."""

    def __init__(self, engine: Engine, model: Model, weights: Floats) -> None:
        self._engine = engine
        self._model = model
        self._rows = model.max_batch_rows(MAX_BATCH_ROWS)
        self._input = engine.empty((self._rows, model.inputs))
        self._activations = Activations(
            engine, model, plan_activations(model, self._rows, training=False)
        )
        self._weights = Parameters(model, engine.empty((model.size,)))
        engine.upload(self._weights.flat, weights)
        engine.wait()

    def __call__(self, x: Floats) -> Doubles:
        """Compute the outputs of prepared rows."""
        found = np.empty((len(x), self._model.width), np.float32)
        for start in range(0, len(x), self._rows):
            part = slice(start, start + self._rows)
            self._some(x[part], found[part])
        return found.astype(np.float64)

    def _some(self, x: Floats, out: Floats) -> None:
        value = self._input.view(0, (len(x), self._model.inputs))
        self._engine.upload(value, x)
        outputs = self._activations.forward(value, self._weights, training=False)
        download_outputs(self._engine, outputs, out)


def download_outputs(engine: Engine, outputs: Sequence[Array], out: npt.NDArray[Any]) -> None:
    """Copy a model's outputs side by side into ``out`` [rows, width], and wait for that."""
    parts = [np.empty((len(out), one.size // len(out)), out.dtype) for one in outputs]
    for one, part in zip(outputs, parts, strict=True):
        engine.download(one, part)
    engine.wait()
    np.concatenate(parts, axis=1, out=out)

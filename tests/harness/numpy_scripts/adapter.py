"""The smallest framework: one NumPy vector of weights, whose gradient the script computes itself."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from nodes.frameworks.description import Description
from nodes.frameworks.group import Collective, Total
from nodes.frameworks.loop import AdapterOptions, FrameworkBackend, Microbatch, ModelTensors, Run
from nodes.frameworks.loop.step.sums import SubtreeAccumulator
from nodes.frameworks.state import Framework
from paramserver.base.arrays import Floats
from paramserver.shard.reducer.messages import FloatType


class Model:
    """Weights, and the gradient of the last step."""

    def __init__(self, size: int) -> None:
        self.weights = np.zeros(size, np.float32)
        self.gradient = np.zeros(size, np.float32)


class _Numpy(Framework):
    def capture(self, value: Any) -> tuple[str, Any] | None:
        if isinstance(value, Model):
            return "module", {"weights": value.weights}
        return super().capture(value)

    def restore(self, kind: str, tree: Any, into: Any) -> Any:
        if kind != "module":
            return super().restore(kind, tree, into)
        into.weights[:] = tree["weights"]
        return into


_NUMPY = _Numpy()


class NumpyRun(Run):
    """The `Run` of a `Model`."""

    def __init__(
        self,
        model: Model,
        *objects: object,
        microbatches: int | None = None,
        max_microbatch_size: int | None = None,
        options: AdapterOptions | None = None,
    ) -> None:
        self._model = model
        self._backend = _NumpyBackend(model, objects, microbatches)
        super().__init__(
            self._backend,
            options or AdapterOptions(),
            seed=0,
            max_microbatch_size=max_microbatch_size,
        )

    def backward(self, loss: float, gradient: Floats) -> None:
        """Record the microbatch's mean loss and mean gradient."""
        factor = self._context.require_microbatch("run.backward()").record_loss(loss, None, "mean")
        self._backend.pending = (gradient * factor).astype(np.float32)


class _NumpyBackend(FrameworkBackend):
    """The `FrameworkBackend` of a `Model`. It is its own `Gradients`."""

    expects_overflow = False
    statistics = 0
    statistics_checksum = 0
    dtypes: Sequence[FloatType] = ("float32",)

    def __init__(self, model: Model, objects: Sequence[object], microbatches: int | None) -> None:
        self._model = model
        self.sizes = [model.weights.size]
        self.pending: Floats | None = None
        description = Description(
            framework="numpy",
            device="NumPy",
            kind="numpy",
            parameters=self.sizes[0],
            microbatches=microbatches,
        )
        super().__init__(_NUMPY, [model, *objects], description)

    def gradients(self, step: int, *, stays_on_device: bool) -> _NumpyBackend:
        return self

    def tensors(self) -> ModelTensors:
        return {"weights": (self._model.weights, "trained")}

    def assign(self, name: str, tensor: Any, values: Any) -> None:
        tensor[:] = values

    def start(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        self.pending = None

    def stop(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        sums.add(0, self.pending)

    def widen(self, array: Any) -> Any:
        return array

    def round(self, index: int, array: Any, factor: float | None) -> Any:
        raise AssertionError("the weights are float32")

    def offload(self, array: Any) -> Callable[[], Any]:
        return lambda: array

    def send(self, collective: Collective, index: int, array: Any) -> None:
        collective.send(index, array)

    def can_apply(self, trees: Sequence[Any]) -> bool:
        return True

    def apply(self, total: Total, scale: float, loss_scale: float, trees: Sequence[Any]) -> None:
        self._model.gradient = np.asarray(total.arrays[0]) * np.float32(scale)

    def close(self) -> None:
        pass

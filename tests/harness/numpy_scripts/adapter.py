"""The smallest framework: one NumPy vector of weights, whose gradient the script computes itself."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from nodes.frameworks.description import Description
from nodes.frameworks.group import Collective
from nodes.frameworks.loop import Microbatch, ModelTensors, Run
from nodes.frameworks.loop.sums import SubtreeSum
from nodes.frameworks.state import Framework
from paramserver.base.arrays import Floats


class Model:
    """Weights, and the gradient of the last step."""

    def __init__(self, size: int) -> None:
        self.weights, self.gradient = np.zeros(size, np.float32), np.zeros(size, np.float32)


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
    """The `Run` of a `Model`. It is its own `Gradients`."""

    expects_overflow = False

    def __init__(self, model: Model, *objects: object, microbatches: int | None = None) -> None:
        self._model, self.sizes = model, [model.weights.size]
        self._pending: Floats | None = None
        description = Description(
            framework="numpy",
            device="NumPy",
            kind="numpy",
            parameters=self.sizes[0],
            microbatches=microbatches,
        )
        super().__init__(_NUMPY, [model, *objects], description, seed=0)

    def backward(self, loss: float, gradient: Floats) -> None:
        """Record the microbatch's mean loss and mean gradient."""
        factor = self._current_microbatch("run.backward()").record_loss(loss, None, "mean")
        self._pending = (gradient * factor).astype(np.float32)

    def _gradients(self) -> NumpyRun:
        return self

    def _tensors(self) -> ModelTensors:
        return {"weights": (self._model.weights, "trained")}

    def _assign(self, name: str, tensor: Any, values: Any) -> None:
        tensor[:] = values

    def start(self, microbatch: Microbatch, sums: SubtreeSum) -> None:
        self._pending = None

    def stop(self, microbatch: Microbatch, sums: SubtreeSum) -> None:
        sums.add(0, self._pending)

    def offload(self, array: Any) -> Callable[[], Any]:
        return lambda: array

    def send(self, collective: Collective, index: int, array: Any) -> None:
        collective.send(index, array)

    def apply(self, arrays: Sequence[Any], scale: float, trees: Sequence[Any]) -> None:
        self._model.gradient = arrays[0] * np.float32(scale)

    def close(self) -> None:
        pass

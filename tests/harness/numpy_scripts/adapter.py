"""The smallest adapter: one NumPy vector of weights, trained with SGD."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any

from nodes.frameworks.description import DataInfo, Description, TensorInfo
from nodes.frameworks.worker.loop import ScriptRun
from nodes.frameworks.worker.sampling import Batch, Sampler
from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Optimizer
from paramserver.training.task import MicrobatchInfo, StepResult


class NumpyRun(ScriptRun[list[int]]):
    """Yields the indices of each microbatch, and keeps ``weights`` up to date in place."""

    def __init__(self, weights: Floats, data: DataInfo, optimizer: Optimizer) -> None:
        super().__init__()
        self._weights, self._data, self._optimizer = weights, data, optimizer
        self._gradient_sum = weights * 0

    def backward(self, loss: float, gradient: Floats) -> None:
        """Record the microbatch's mean loss and mean gradient."""
        self._gradient_sum = gradient * self._record_loss("run.backward()", loss, None)

    def _describe(self, epochs: int, max_steps: int | None) -> Description:
        return Description(
            framework="numpy",
            tensors=(TensorInfo(names=("weights",), shape=self._weights.shape),),
            optimizer=None if self._local else self._optimizer,
            data=self._data,
            epochs=epochs,
            max_steps=max_steps,
        )

    def _device(self) -> tuple[str, str]:
        return "NumPy", "numpy"

    def _read_weights(self, out: Floats) -> None:
        out[: self._weights.size] = self._weights

    def _use_weights(self, weights: Floats) -> None:
        self._weights[:] = weights[: self._weights.size]

    def _release_buffers(self) -> None:
        pass

    def _train(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats
    ) -> Generator[list[int], None, StepResult]:
        out.fill(0)
        if indices := sampler.indices(batch):
            yield indices
            out[: self._weights.size] = self._gradient_sum
        return StepResult(len(indices), {})

    def _accumulate(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo
    ) -> Iterator[list[int]]:
        yield sampler.indices(batch)

    def _step(self) -> float:
        rate = self._optimizer.rate_at(self.step)
        self._weights -= rate * self._gradient_sum / (self._weight or 1)
        return rate

    def _download(self, weights: Floats, span: slice) -> None:
        self._read_weights(weights)

    def _upload(self, weights: Floats, span: slice) -> None:
        self._use_weights(weights)

    def _validate(self, sampler: Sampler, batches: list[Batch]) -> Iterator[Any]:
        return iter(())

    def _finish(self, weights: Floats | None) -> None:
        if weights is not None:
            self._use_weights(weights)

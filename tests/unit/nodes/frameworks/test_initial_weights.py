"""A run that starts from scratch again gets the script's initial weights, not its trained ones."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from nodes.frameworks.description import DataInfo
from nodes.frameworks.worker.compute import ScriptBackend
from paramserver.config.spec.table import Optimizer
from tests.harness.numpy_scripts.adapter import NumpyRun


def test_initial_weights_outlast_training(monkeypatch: pytest.MonkeyPatch) -> None:
    weights = np.arange(16, dtype=np.float32)
    run = NumpyRun(weights, DataInfo(length=4, batch_size=4), Optimizer())

    def work(backend: ScriptBackend) -> list[list[float]]:
        try:
            first = backend.initial_weights(0)
            backend.gradient(first + 1, 0, 0, 4, np.empty_like(first))
            return [first.tolist(), backend.initial_weights(0).tolist()]
        finally:
            backend.finish(weights, {})

    with ThreadPoolExecutor(1) as pool:
        calls = []
        monkeypatch.setattr(
            "nodes.frameworks.worker.loop.join_run",
            lambda _, backend: calls.append(pool.submit(work, backend)),
        )
        for _ in run.batches(epochs=1):
            run.backward(0.0, weights)
    assert weights[0] == 1
    assert calls[0].result() == [list(range(16))] * 2

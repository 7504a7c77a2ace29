"""Workers whose device has its own memory train the same model, and move each vector once a step."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning import backend
from nodes.builtin.models.file import MODEL_FILE
from paramserver.training.driver.plan import new_run_name
from paramserver_kernels.device import transfer_queue
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from tests.harness.cluster import cluster, plan_of, recipe_of
from tests.harness.computes import StartTogether
from tests.harness.devices import as_gpu, without_inline_queue
from tests.harness.sparse_models import deepfm, planted_dataset
from tests.system.cluster.test_hosts import NORMALIZED, STEPS, recipe_with, used  # noqa: F401


class Workers:
    """Trains with the GPU kernels on PoCL, or with NumPy, and counts the copied vectors' bytes."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, output: Path, shortcuts: Counter[str]
    ) -> None:
        self._monkeypatch = monkeypatch
        self._output = output
        self._shortcuts = shortcuts
        self.moved = Counter[str]()

    @property
    def overlapped(self) -> bool:
        """True if workers have staged sums during backward passes, and started forward passes early."""
        return self._shortcuts["taken"] > 0 and self._shortcuts["started ahead"] > STEPS

    async def train(
        self, task: RecipeTask, device: str, *, in_place: bool, peers: int = 1, vectors: int = 99
    ) -> bytes:
        """Return the model file. The peers are on separate hosts, with free memory for ``vectors``."""
        patch = self._monkeypatch.setattr
        size = task.model.size

        def count(engine: Engine, name: str) -> None:
            copy = getattr(engine, name)

            def counting(array: Any, host: np.ndarray) -> None:
                self.moved[name] += host.nbytes if host.ndim == 1 else 0  # not outputs or rows
                copy(array, host)

            patch(engine, name, counting)

        def open_posing(*_: Any, **__: Any) -> Engine:
            engine = open_engine(device) if device == "numpy" else OpenCLEngine(as_gpu(pocl()))
            engine.zero_copy = engine.unified_memory = in_place
            patch(engine, "free_memory", lambda: 4 * size * vectors)
            count(engine, "upload")
            count(engine, "download")
            return engine

        patch(backend, "open_engine", open_posing)
        self.moved.clear()
        plan = task.plan(new_run_name("test"))
        together = StartTogether(peers)
        spec = plan.spec(workers=peers, min_workers=peers, min_shards=peers)
        wrap: Any = {f"peer-{index}": together.wrap for index in range(peers)}
        async with cluster(both=peers, hosts=peers, timeout=30.0, wrap=wrap) as running:
            result, _ = await running.train(plan, spec, self._output, together.observe)
        assert result.status == "done", result.error
        return (self._output / MODEL_FILE).read_bytes()


def pocl() -> Any:
    found = [info for info in devices() if info.platform == POCL]
    return found[0] if found else pytest.skip("no OpenCL device on this host")


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, used: Counter[str]) -> Workers:  # noqa: F811
    """Make the transfers of small models wrap around the ring of pinned memory."""
    for name, value in {"MIN_BYTES": 512, "CHUNK_BYTES": 2048, "SLOTS": 4}.items():
        monkeypatch.setattr(transfer_queue, name, value)
    return Workers(monkeypatch, tmp_path, used)


async def test_seven_microbatches_cost_one_transfer_each_way_and_change_no_bit(
    workers: Workers,
) -> None:
    pocl()
    task = plan_of(recipe_with(NORMALIZED)).task
    vector = 4 * task.model.size
    with without_inline_queue():
        expected = await workers.train(task, "pocl", in_place=True)
        assert not +workers.moved
        assert await workers.train(task, "pocl", in_place=False) == expected
        # The known-answer test adds one transfer each way, and the evaluation an upload.
        assert workers.moved == {"upload": (STEPS + 2) * vector, "download": (STEPS + 1) * vector}
        assert await workers.train(task, "pocl", in_place=False, peers=2) == expected
    assert workers.overlapped


async def test_the_host_adds_the_sums_for_which_the_device_has_no_room(workers: Workers) -> None:
    task = plan_of(recipe_with(NORMALIZED)).task
    expected = await workers.train(task, "numpy", in_place=True)
    assert await workers.train(task, "numpy", in_place=False, vectors=2) == expected
    # Each step has three pairs and a single microbatch, and there is the known-answer test.
    assert workers.moved["download"] == (4 * STEPS + 1) * 4 * task.model.size
    assert await workers.train(task, "numpy", in_place=False, vectors=2, peers=2) == expected
    assert workers.overlapped


async def test_rows_and_chunks_are_summed_as_on_the_host(workers: Workers) -> None:
    train = {"epochs": 1, "batch_size": 200, "microbatches": 5, "gradient_chunks": 2}
    recipe = recipe_of(model={"layers": deepfm(1)}, train=train, cluster__timeout=30.0)
    task = RecipeTask(recipe, planted_dataset(1002))
    expected = await workers.train(task, "numpy", in_place=True)
    assert await workers.train(task, "numpy", in_place=False) == expected

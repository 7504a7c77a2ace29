"""Compressed gradients and deltas, over real connections."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.driver.best_weights import restore_best_weights
from nodes.builtin.learning.compute import ModelCompute
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.errors import BadMessage
from paramserver.shard.messages import PushSums, SliceRef, Subtree
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.operations import HostOperations
from tests.harness.cluster import cluster, plan_of, recipe_of, train, until
from tests.harness.computes import Poisoned, StartTogether, Wrapped

TRAIN = {"epochs": 6, "batch_size": 16, "optimizer": "adam", "learning_rate": 0.01}


@pytest.mark.parametrize(
    ("codec", "settings"),
    [
        ("int8", {"train__microbatches": 3}),
        ("int4", {"mode": "hogwild", "train__beta1": 0.5}),
        ("int4", {"consistency": "asp", "train__local_steps": 4}),
        pytest.param("top_k", {"train__top_k_density": 0.1}, marks=pytest.mark.long),
        pytest.param(
            "bf16",
            {"consistency": "ssp", "mode": "gradient", "train__beta1": 0.5},
            marks=pytest.mark.long,
        ),
        pytest.param("int8", {"mode": "delta", "train__local_steps": 4}, marks=pytest.mark.long),
    ],
)
async def test_compressed_run_learns_and_tests_its_exact_weights(
    tmp_path: Path, codec: str, settings: dict[str, Any]
) -> None:
    recipe = recipe_of(train={**TRAIN, "batch_size": 64, "compression": codec}, **settings)
    result, weights = await train(recipe, tmp_path, shards=2, workers=2, hosts=2)
    assert (result.status, result.examples) == ("done", 6 * 1438)
    assert result.accuracy is not None
    assert result.accuracy > 0.8
    task = plan_of(recipe).task
    compute = ModelCompute(open_engine("numpy"), task.model, task.dataset, seed=1, max_batch=16)
    exact = compute.evaluate(weights, 0, len(task.dataset.test))
    assert result.test_loss == pytest.approx(exact.sums["loss"] / exact.examples, rel=1e-6)


@pytest.mark.long
@pytest.mark.skipif(
    all(one.type != "cpu" for one in devices()), reason="no OpenCL CPU device on this host"
)
async def test_kernels_run_off_the_event_loop_and_change_no_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_of(train__compression="int4", train__microbatches=1)
    launch = HostOperations.__call__
    used = set()

    def spy(self: HostOperations, operation: Any, *arguments: Any, **options: Any) -> None:
        if arguments[2][0] <= 1024:  # not the self-test
            used.add((operation.name, threading.current_thread().name.split("_")[0]))
        launch(self, operation, *arguments, **options)

    monkeypatch.setattr(HostOperations, "__call__", spy)
    _, expected = await train(recipe, tmp_path / "numpy", shards=1, workers=1, device="cpu")
    assert not used
    monkeypatch.setattr("paramserver.shard.compression.slices.MAX_INLINE_SIZE", 0)
    monkeypatch.setattr("paramserver_kernels.codec.MIN_KERNEL_SIZE", 0)
    _, weights = await train(recipe, tmp_path / "kernels", shards=1, workers=1, device="cpu")
    assert weights.size
    assert weights.tobytes() == expected.tobytes()
    assert used == {
        ("encode_int4", "compute"),
        ("decode_int4", "applier"),
        ("encode_int4", "applier"),
        ("decode_int4", "asyncio"),
    }


async def test_compressed_sums_may_not_expand_without_a_bound() -> None:
    codec = Compression(codec="top_k", density=1e-4)
    spec = TableSpec(size=4096, consistency="bsp", microbatches=1, compression=codec)
    async with cluster(shards=1) as running:
        (shard,) = running.peers
        await until(lambda: shard.coordinator.election.leads and bool(shard.view.map.revision))
        ask = partial(running.host.pool.request, shard.address, timeout=30.0)
        await ask(CreateTable("t", spec.model_dump(mode="json")))
        await until(lambda: "t" in shard.store.tables)
        entry = shard.view.map.tables["t"]
        count = 20_000
        subtrees = [Subtree(at, at + 1, 1) for at in range(count)]
        slices = [SliceRef(0, entry.chain_versions[0])]
        push = PushSums("t", "w", 1, 0, count, subtrees, slices, 0.0, encoded=True)
        with pytest.raises(BadMessage, match="too many for one request"):
            await ask(push, [bytes(4 * count)], attempt=entry.attempt)


async def test_compressed_deltas_stop_early_and_restore_the_weights_that_were_validated(
    tmp_path: Path,
) -> None:
    recipe = recipe_of(
        consistency="asp",
        train={**TRAIN, "batch_size": 64},
        data={"source": "digits", "validation": 0.1},
        early_stopping={"patience": 2, "min_delta": 100.0, "restore_best": True},
    )
    result, last = await train(recipe, tmp_path, both=2, hosts=2)
    task = plan_of(recipe).task
    await restore_best_weights(task, result, tmp_path)
    assert (result.status, result.epochs, result.restored_epoch) == ("done", 3, 1)
    assert result.examples == 3 * task.dataset.examples
    compute = ModelCompute(open_engine("numpy"), task.model, task.dataset, seed=1, max_batch=16)
    for weights, which in (paramserver.load(tmp_path).weights, "best"), (last, "last"):
        exact = compute.evaluate(weights, 0, len(task.dataset.validation), "validation")
        loss = exact.sums["loss"] / exact.examples
        assert loss == pytest.approx(result.validation[which]["metrics"]["loss"], rel=1e-5)


async def test_compressed_deltas_go_on_without_a_worker_that_hangs(tmp_path: Path) -> None:
    recipe = recipe_of(
        consistency="asp",
        train={**TRAIN, "epochs": 6, "batch_size": 64},
        data={"source": "digits", "validation": 0.1},
        model={"layers": [{"units": 16}, {"type": "batch_norm"}, {"units": 10}]},
        cluster={"timeout": 2.0},
    )
    together = StartTogether(3)
    released = threading.Event()
    calls = iter(range(10**6))

    def hang() -> None:
        assert next(calls) < 2 or released.wait(60)

    def progress(state: dict[str, Any]) -> None:
        together.observe(state)
        if state["repeated_examples"] or state["epochs"] > 2:
            released.set()

    wrap = dict.fromkeys(("peer-0", "peer-1"), together.wrap)
    wrap["worker-2"] = lambda compute: Wrapped(together.wrap(compute), hang, lambda: None)
    result, _ = await train(
        recipe, tmp_path, both=2, workers=1, hosts=3, wrap=wrap, progress=progress
    )
    assert (result.status, result.examples) == ("done", 6 * plan_of(recipe).task.dataset.examples)
    assert result.accuracy is not None
    assert result.accuracy > 0.8


@pytest.mark.parametrize("compression", ["none", "int8"])
async def test_a_hidden_nan_in_a_delta_stays_out_of_the_weights(
    tmp_path: Path, compression: str
) -> None:
    recipe = recipe_of(
        consistency="asp",
        train={**TRAIN, "epochs": 2, "batch_size": 64, "compression": compression},
    )
    together = StartTogether(2)
    wrap = {
        "peer-0": together.wrap,
        "worker-1": lambda c: Poisoned(together.wrap(c), reports_nan=False),
    }
    result, weights = await train(
        recipe, tmp_path, both=1, workers=1, hosts=2, wrap=wrap, progress=together.observe
    )
    assert (result.status, result.examples) == ("done", 2 * 1438)
    assert np.isfinite(weights).all()

"""Compression and DiLoCo, over real connections."""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.driver.best_weights import restore_best_weights
from nodes.builtin.worker.compute import ModelCompute
from paramserver import Optimizer
from paramserver.base.spans import Span
from paramserver.client.connect import Client, open_client
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.errors import BadMessage, NonFinite
from paramserver.shard.messages import PushSums, RoundRules, SliceRef, Subtree
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.operations import HostOperations
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, train, until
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
    result, weights = await train(recipe, tmp_path, shards=2, workers=2)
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


async def test_round_at_rate_one_averages_by_examples_and_closes_at_its_quorum() -> None:
    async with (
        cluster(shards=2, replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=30.0
        ) as client,
    ):
        start = np.full(4096, 8, np.float32)
        average = Optimizer(learning_rate=1.0)
        first = await client.create_table("t", start, optimizer=average, min_slice_bytes=4096)
        second = await client.open_table("t")

        async def push(table: Any, weights: float, *rules: Any, slices: Any = None) -> None:
            await table.push_checked(
                start - weights, rules=lambda: RoundRules(*rules), slices=slices
            )

        early = asyncio.create_task(push(first, 4, 3, 2, 2, 0.0, 600.0))
        tables = [peer.store.tables["t"] for peer in running.peers]
        await until(lambda: all(s.round for table in tables for s in table.slices.values()))
        assert (await second.pull() == 8).all()
        with pytest.raises(NonFinite):
            await second.push_checked(start * np.nan, rules=lambda: RoundRules(1, 2, 2, 0.0, 9.0))
        await asyncio.gather(early, push(second, 0, 1, 2, 2, 0.0, 600.0))
        assert (await first.pull() == (3 * 4 + 1 * 0) / 4).all()
        await push(first, 7, 5, 2, 1, 0.05, 600.0, slices=range(1, 3))  # the quorum, then the grace
        await second.pull()
        await push(second, 6, 5, 9, 9, 0.0, 0.05, slices=range(2, 3))  # the timeout
        assert (await first.pull())[::1024].tolist() == [3, 2, 0, 3]
        await push(first, 7, 6, 2, 1, 0.0, 600.0, slices=range(1))
        await push(second, 4, 2, 1, 1, 0.0, 600.0, slices=range(1))  # it missed that round
        assert (await first.pull())[0] == 3 - 1 - 4 * 2 / (6 + 2)
        skipped = asyncio.create_task(push(first, 7, 6, 2, 2, 0.0, 600.0, 1, slices=range(1)))
        await until(lambda: any(s.round for table in tables for s in table.slices.values()))
        ahead = asyncio.create_task(push(second, 7, 6, 2, 2, 0.0, 600.0, 5, slices=range(1)))
        await skipped  # its round closes without the push of a later synchronization
        assert (await first.pull())[0] == 0
        await asyncio.gather(ahead, push(first, 5, 6, 2, 2, 0.0, 600.0, 5, slices=range(1)))
        assert (await first.pull())[0] == -2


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


async def test_diloco_matches_a_numpy_reference(tmp_path: Path) -> None:
    """One worker without overlap: Adam keeps its state, and two fragments take turns."""
    settings = {**TRAIN, "epochs": 1, "local_steps": 20}
    outer = {"fragments": 2, "overlap": False, "learning_rate": 0.7, "momentum": 0.45}
    recipe = recipe_of(mode="diloco", train=settings, diloco=outer)
    result, weights = await train(recipe, tmp_path, shards=2, workers=1)
    assert (result.status, result.examples, result.steps) == ("done", 1438, 90)
    task = plan_of(recipe).task
    compute = ModelCompute(open_engine("numpy"), task.model, task.dataset, seed=1, max_batch=16)
    shared = compute.initial_weights(1).astype(float)
    local = shared.copy()
    out = np.empty(len(shared), np.float32)
    first, second, velocity = np.zeros((3, len(shared)))
    fragments = slice(0, 1024), slice(1024, None)
    for step in range(1, 91):
        span = Span(16 * step - 16, min(16 * step, 1438))
        compute.gradient(local.astype(np.float32), 0, span.start, span.stop, out)
        first += 0.1 * (out / len(span) - first)
        second += 0.001 * ((out / len(span)) ** 2 - second)
        local -= 0.01 * first / (1 - 0.9**step) / (np.sqrt(second / (1 - 0.999**step)) + 1e-8)
        for part in fragments if step == 90 else [fragments[step // 10 % 2]] * (step % 10 == 0):
            change = shared[part] - local[part]
            momentum = [0, 1 / 4, 2 / 5, 0.45, 0.45][(step - 1) // 20]
            velocity[part] = momentum * velocity[part] + change
            local[part] = shared[part] = shared[part] - 0.7 * (change + momentum * velocity[part])
    np.testing.assert_allclose(weights, shared, rtol=0, atol=1e-3)


async def test_diloco_stops_early_and_restores_the_weights_that_it_validated(
    tmp_path: Path,
) -> None:
    recipe = recipe_of(
        mode="diloco",
        train={**TRAIN, "batch_size": 64, "local_steps": 4, "compression": "int4"},
        data={"source": "digits", "validation": 0.1},
        early_stopping={"patience": 2, "min_delta": 100.0, "restore_best": True},
    )
    result, last = await train(recipe, tmp_path, both=2)
    task = plan_of(recipe).task
    await restore_best_weights(task, result, tmp_path)
    assert (result.status, result.epochs, result.restored_epoch) == ("done", 3, 1)
    assert result.examples == 3 * task.dataset.examples
    compute = ModelCompute(open_engine("numpy"), task.model, task.dataset, seed=1, max_batch=16)
    for weights, which in (paramserver.load(tmp_path).weights, "best"), (last, "last"):
        exact = compute.evaluate(weights, 0, len(task.dataset.validation), "validation")
        loss = exact.sums["loss"] / exact.examples
        assert loss == pytest.approx(result.validation[which]["metrics"]["loss"], rel=1e-5)


async def test_diloco_goes_on_without_a_worker_that_hangs(tmp_path: Path) -> None:
    recipe = recipe_of(
        mode="diloco",
        train={**TRAIN, "epochs": 12, "local_steps": 20, "compression": "int4"},
        diloco={"grace": 0.01},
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
    result, _ = await train(recipe, tmp_path, both=2, workers=1, wrap=wrap, progress=progress)
    assert (result.status, result.examples) == ("done", 12 * plan_of(recipe).task.dataset.examples)
    assert result.accuracy is not None
    assert result.accuracy > 0.8


@pytest.mark.parametrize("compression", [None, "int8"])
async def test_diloco_keeps_a_hidden_nan_out_of_the_weights(
    tmp_path: Path, compression: Any
) -> None:
    recipe = recipe_of(
        mode="diloco", train={**TRAIN, "epochs": 2, "local_steps": 1, "compression": compression}
    )
    recipe = recipe.model_copy(update={"diloco": recipe.diloco.model_copy(update={"fragments": 1})})
    together = StartTogether(2)
    wrap = {
        "peer-0": together.wrap,
        "worker-1": lambda c: Poisoned(together.wrap(c), reports_nan=False),
    }
    result, weights = await train(
        recipe, tmp_path, both=1, workers=1, wrap=wrap, progress=together.observe
    )
    assert (result.status, result.examples) == ("done", 2 * 1438)
    assert np.isfinite(weights).all()

"""BSP between hosts replays steps and overlaps transfers, and is still bit-identical."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from nodes.builtin.learning import learner
from nodes.builtin.recipe.config import Recipe
from paramserver.base.arrays import Floats
from paramserver.client.steps import StepPush
from paramserver.shard.dense.sums import Staging
from paramserver.shard.handlers import steps as step_handlers
from paramserver.shard.replication.replay import UpdateReplay
from paramserver.shard.replication.replicator import Replicator
from paramserver.training.result import Result
from paramserver.training.task import MicrobatchInfo, StepResult
from paramserver.worker.bsp.gradients import StepGradients
from paramserver.worker.table import WorkerTable
from tests.harness.cluster import Cluster, cluster, plan_of, recipe_of, train_reference, until
from tests.harness.computes import StartTogether
from tests.system.cluster.test_replicated_deltas import counted

MICROBATCHES = 7
STEPS = 12
DENSE = {"units": 48, "activation": "relu"}
PLAIN = [DENSE, DENSE, {}]
NORMALIZED = [{"units": 48}, {"type": "batch_norm", "activation": "relu"}, DENSE, {}]
Hook = Callable[[str, Callable[[], StepResult], Floats, MicrobatchInfo], StepResult]
"""Is given a worker's name, the function that computes a gradient, its array and its microbatch."""


def recipe_with(layers: list[Any], **keys: Any) -> Recipe:
    train = {"epochs": 1, "batch_size": 120, "microbatches": MICROBATCHES, "optimizer": "adam"}
    train |= {"learning_rate": 0.01}
    return recipe_of(model={"layers": layers}, train=train, cluster={"timeout": 30.0}, **keys)


@pytest.fixture(autouse=True)
def used(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Make small models overlap, and count how often each shortcut has worked."""
    monkeypatch.setattr(learner, "SEGMENT_SIZE", 1)
    counts = Counter[str]()

    def count(owner: type, method: str, name: str) -> None:
        real = getattr(owner, method)

        def counting(*arguments: Any) -> Any:
            result = real(*arguments)
            counts[name] += result is not None and result is not False
            return result

        monkeypatch.setattr(owner, method, counting)

    count(Staging, "put", "staged")
    count(Staging, "take", "taken")
    count(StepGradients, "_adopt_ahead", "started ahead")
    count(StepPush, "_pull_backup", "asked a backup")
    return counts


@contextlib.asynccontextmanager
async def training(
    recipe: Recipe, output: Path, hook: Hook = lambda _, compute, *__: compute(), **peers: int
) -> AsyncIterator[tuple[Cluster, asyncio.Task[tuple[Result, Floats]]]]:
    """Start a run on a new cluster; yield the cluster, and the task that drives the run."""
    both, shards, workers = (peers.get(kind, 0) for kind in ("both", "shards", "workers"))
    together = StartTogether(both + workers)

    def wrap(name: str) -> Callable[[Any], Any]:
        def hooked(compute: Any) -> Any:
            real = compute.gradient
            compute.gradient = lambda *given: hook(name, lambda: real(*given), *given[-2:])
            return together.wrap(compute)

        return hooked

    names = [f"{kind}-{index}" for kind in ("peer", "worker") for index in range(8)]
    options: dict[str, Any] = {"replicas": 2, "wrap": {name: wrap(name) for name in names}, **peers}
    plan = plan_of(recipe)
    spec = plan.spec(workers=both + workers, min_workers=both + workers, min_shards=both + shards)
    async with cluster(device="auto", timeout=30.0, **options) as running:
        task = asyncio.create_task(running.train(plan, spec, output, together.observe))
        try:
            yield running, task
        finally:
            task.cancel()
            await asyncio.wait([task])


def is_last(info: MicrobatchInfo) -> bool:
    """Return True for the last of a worker's several microbatches, which it never starts ahead."""
    return bool(info.assigned) and info.assigned[0][0] < info.microbatch == info.assigned[-1][1] - 1


async def weights_of(task: asyncio.Task[tuple[Result, Floats]]) -> bytes:
    result, weights = await task
    assert (result.status, result.steps) == ("done", STEPS), result.error
    return weights.tobytes()


@pytest.mark.parametrize(
    "recipe",
    [recipe_with(PLAIN), recipe_with(NORMALIZED, train__clip_norm=0.5, train__clip_value=0.05)],
    ids=["plain", "normalized and clipped"],
)
async def test_weights_are_bit_identical_on_any_number_of_hosts(
    recipe: Recipe, tmp_path: Path, used: Counter[str]
) -> None:
    alone = train_reference(recipe, MICROBATCHES).tobytes()
    for hosts, peers, replicas in ((1, 2, 2), (2, 2, 2), (3, 3, 2), (2, 3, 3)):
        used.clear()
        async with training(recipe, tmp_path, both=peers, hosts=hosts, replicas=replicas) as run:
            running, task = run
            assert await weights_of(task) == alone, (hosts, peers, replicas)
            assert bool(counted(running.peers, "replayed_updates")) == (hosts > 1)
            assert not counted(running.peers, "mismatched_updates")
        assert len(+used) == (4 if hosts > 1 else 0), used


async def test_worker_stages_nothing_before_its_host_has_replicated_the_previous_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    acknowledged = dict[tuple[str, int], int]()
    lags = list[int]()
    staged = threading.Event()
    stage = WorkerTable.stage
    deliver = Replicator._deliver

    async def delivering(replicator: Replicator, table: Any, stream: Any, batches: Any) -> bool:
        if is_acknowledged := await deliver(replicator, table, stream, batches):
            for batch in batches:
                acknowledged[replicator.me.name, batch.message.slice] = batch.message.step
        return is_acknowledged

    def staging(table: WorkerTable, index: int, step: int, *rest: Any) -> Any:
        if step:
            last = max(key for key in acknowledged if key[0] == table.me.name)
            lags.append(step - acknowledged[last])
            staged.set()
        return stage(table, index, step, *rest)

    def hold(_: str, compute: Any, out: Floats, info: MicrobatchInfo) -> Any:
        result = compute()
        assert not (info.step and is_last(info)) or staged.wait(60)
        return result

    monkeypatch.setattr("paramserver.worker.table.MAX_ORDERING_DELAY", 30.0)
    monkeypatch.setattr("paramserver.client.steps.MAX_ORDERING_DELAY", 30.0)
    monkeypatch.setattr(WorkerTable, "stage", staging)
    monkeypatch.setattr(Replicator, "_deliver", delivering)
    async with training(recipe_with(PLAIN), tmp_path, hold, both=2, hosts=2) as (_, task):
        await weights_of(task)
    assert max(lags) <= 0


async def test_compressed_pushes_are_handed_to_the_backup(
    tmp_path: Path, used: Counter[str]
) -> None:
    recipe = recipe_with(NORMALIZED, train__compression="int8")
    async with training(recipe, tmp_path, both=2, hosts=2) as (running, task):
        await weights_of(task)
        assert task.result()[0].accuracy > 0.6  # type: ignore[operator]
        assert used["taken"]
        assert counted(running.peers, "replayed_updates")
        assert not counted(running.peers, "mismatched_updates")


@pytest.mark.parametrize("hosts", [2, 3])
async def test_shard_that_dies_with_staged_sums_changes_no_bit(
    hosts: int, tmp_path: Path, used: Counter[str]
) -> None:
    recipe = recipe_with(NORMALIZED)
    stopped = threading.Event()
    holding = threading.Event()

    def hold(_: str, compute: Any, out: Floats, info: MicrobatchInfo) -> Any:
        result = compute()
        if info.step >= 4 and is_last(info):
            holding.set()
            assert stopped.wait(60)
        return result

    async with training(recipe, tmp_path, hold, shards=3, workers=2, hosts=hosts) as run:
        running, task = run
        try:
            await until(lambda: holding.is_set() and used["staged"] > used["taken"], 90)
            await running.lives[running.peers[1]].aclose()
        finally:
            stopped.set()
        assert await weights_of(task) == train_reference(recipe, MICROBATCHES).tobytes()
        assert not counted([running.peers[0], running.peers[2]], "mismatched_updates")


async def test_staged_slices_of_a_poisoned_gradient_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_with(PLAIN)
    poison = 1e6
    arrived = threading.Event()
    put = Staging.put
    culprit: dict[str, str] = {}

    def watching(staging: Staging, *arguments: Any) -> bool:
        stored = put(staging, *arguments)
        if stored and arguments[-1].max() > poison / 2:
            arrived.set()
        return stored

    def poisoned(name: str, compute: Any, out: Floats, info: MicrobatchInfo) -> Any:
        """Send finite but wrong slices ahead, and then find a NaN in the first one."""
        if info.step < 3 or not is_last(info) or culprit.setdefault("name", name) != name:
            return compute()
        transfers: Any = info.transfers
        ready = transfers.gradient_ready
        transfers.gradient_ready = lambda *_: None
        result = compute()
        out[0] = np.nan
        out[1:] = poison
        ready(1, len(out))
        assert arrived.wait(60)
        return StepResult(result.examples, result.sums, False)

    monkeypatch.setattr(Staging, "put", watching)
    async with training(recipe, tmp_path, poisoned, both=3, hosts=3) as (_, task):
        assert await weights_of(task) == train_reference(recipe, MICROBATCHES).tobytes()
    assert arrived.is_set()


@pytest.mark.parametrize("hosts", [1, 2])
async def test_shard_checks_a_gradient_again_only_if_it_was_copied(
    hosts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_with(PLAIN)
    checked = Mock(wraps=step_handlers.euclidean_norm)
    monkeypatch.setattr(step_handlers, "euclidean_norm", checked)
    async with training(recipe, tmp_path, both=hosts, hosts=hosts) as (_, task):
        assert await weights_of(task) == train_reference(recipe, MICROBATCHES).tobytes()
    assert any(call.args[0].size for call in checked.call_args_list) == (hosts > 1)


async def test_mismatch_falls_back_to_the_full_state_and_shows_in_health(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_with(PLAIN)
    seen = threading.Event()
    run = UpdateReplay.run

    def miscomputing(replay: UpdateReplay, *runners: Any) -> bool:
        return run(replace(replay, old=[2 * array for array in replay.old]), *runners)

    def hold(_: str, compute: Any, out: Floats, info: MicrobatchInfo) -> Any:
        assert info.step < 4 or seen.wait(60)
        return compute()

    monkeypatch.setattr(UpdateReplay, "run", miscomputing)
    async with training(recipe, tmp_path, hold, both=2, hosts=2) as (running, task):

        def problems() -> list[Any]:
            return [
                one for one in running.host.health.problems() if one["kind"] == "replay_mismatch"
            ]

        try:
            await until(lambda: len(problems()) == 2, 90)
            assert sorted(one["peers"] for one in problems()) == [["peer-0"], ["peer-1"]]
            assert all("full state" in one["message"] for one in problems())
            (table,) = running.host.view.map.tables.values()
        finally:
            seen.set()
        assert await weights_of(task) == train_reference(recipe, MICROBATCHES).tobytes()
        mismatched = counted(running.peers, "mismatched_updates")
        assert 0 < counted(running.peers, "replayed_updates") == mismatched <= table.slices
        await until(lambda: not problems())

"""Several runs at once on one cluster."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
import threading
import tracemalloc
from dataclasses import replace
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np
import pytest

from nodes.builtin.recipe.config import Recipe
from paramserver.base.arrays import Floats
from paramserver.base.identity import new_identity
from paramserver.base.wording import redirect_echo
from paramserver.client.connect import open_client
from paramserver.client.operator import Operator
from paramserver.cluster.leader.admission import checkpoint_bytes, table_bytes
from paramserver.cluster.map_entries import STARVED
from paramserver.errors import NotReady, UserError
from paramserver.peer.peer import Peer
from paramserver.training.result import Result
from paramserver.training.task import Compute
from tests.harness.cluster import (
    SECRET,
    Cluster,
    cluster,
    plan_of,
    recipe_of,
    train_reference,
    until,
)
from tests.harness.computes import Wrapped, worker_role

HELD_STEP = 0.2
"""Seconds per gradient until a test releases its runs."""


class Runs:
    """Submits runs under given names, and keeps them slow until ``released`` is set."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.released = threading.Event()
        self.states: dict[str, dict[str, Any]] = {}

    def hold(self, inner: Compute) -> Compute:
        return Wrapped(inner, lambda: self.released.wait(HELD_STEP), lambda: None)

    def submit(
        self, running: Cluster, name: str, recipe: Recipe, workers: int = 1, **more: Any
    ) -> asyncio.Task[tuple[Result, Floats]]:
        plan = plan_of(recipe).task.plan(name)
        spec = plan.spec(workers=workers, min_workers=1, min_shards=1).model_copy(update=more)
        output = self._directory / name
        return asyncio.create_task(
            running.train(plan, spec, output, lambda state: self.states.update({name: state}))
        )

    def workers(self, name: str) -> set[str]:
        """Return the workers that train a run now, according to its scheduler."""
        state = self.states.get(name)
        return set(state["workers"]) if state and state["steps"] else set()


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy overflows in the diverging run
async def test_runs_share_the_workers_and_a_diverging_one_changes_no_other(tmp_path: Path) -> None:
    runs = Runs(tmp_path)
    recipes = {
        f"run-{i}": recipe_of(seed=i, train__epochs=8, train__microbatches=4) for i in range(3)
    }
    names = ["peer-0", "peer-1", "worker-2", "worker-3"]
    wrap = dict.fromkeys(names, runs.hold)
    async with cluster(both=2, workers=2, replicas=2, timeout=30.0, wrap=wrap) as running:
        tasks = {"run-0": runs.submit(running, "run-0", recipes["run-0"])}
        await until(lambda: len(runs.workers("run-0")) == 4)
        tasks["run-1"] = runs.submit(running, "run-1", recipes["run-1"])
        await until(lambda: [len(runs.workers(name)) for name in tasks] == [2, 2])
        assert runs.workers("run-0") | runs.workers("run-1") == set(names)
        assert runs.states["run-0"]["eviction_causes"] == dict.fromkeys(
            runs.workers("run-1"), "left"
        )
        tasks["run-2"] = runs.submit(running, "run-2", recipes["run-2"])
        await until(lambda: bool(runs.workers("run-2")))
        diverging = recipe_of(train__learning_rate=1e30, train__microbatches=1)
        failed, _ = await runs.submit(running, "diverging", diverging)
        assert (failed.status, "diverged" in str(failed.error)) == ("failed", True)
        await until(lambda: sorted(len(runs.workers(name)) for name in tasks) == [1, 1, 2])
        runs.released.set()
        for name, task in tasks.items():
            result, weights = await task
            assert result.status == "done"
            assert set(runs.states[name]["eviction_causes"].values()) <= {"left"}
            np.testing.assert_array_equal(weights, train_reference(recipes[name], 4, "numpy"))


async def test_queue_is_visible_and_commands_select_a_run(tmp_path: Path) -> None:
    runs = Runs(tmp_path)
    said = list[str]()
    recipe = recipe_of(train__epochs=4, train__microbatches=2)
    wrap = dict.fromkeys(("peer-0", "peer-1"), runs.hold)
    async with (
        cluster(both=2, timeout=30.0, wrap=wrap) as running,
        open_client(
            Operator, [running.host.address], cluster="local", secret=SECRET, timeout=30.0
        ) as client,
    ):
        tasks = [runs.submit(running, name, recipe) for name in "ab"]
        await until(lambda: [len(runs.workers(name)) for name in "ab"] == [1, 1])
        with redirect_echo(said.append):
            tasks.append(runs.submit(running, "c", recipe))
        reason = "1 worker, has 0: other runs need the rest"
        await until(lambda: f"run c is queued: waiting for {reason}" in said)
        document = running.host._status.document()
        assert document["queue"] == [{"name": "c", "waits_for": reason}]
        listed = {run["name"]: set(run["workers"]) for run in document["runs"]}
        assert listed == {name: runs.workers(name) for name in "ab"}

        await client.cluster_map()
        with pytest.raises(UserError, match="name one of them: (a, b|b, a)$"):
            await client.set_batch_size(32)
        for name, error in (("c", "run c is queued: it is waiting for 1"), ("d", "no run d in")):
            client.selected = name
            with pytest.raises(NotReady, match=error):
                await client.set_batch_size(32)
        client.selected = "b"
        await client.set_batch_size(32)
        runs.released.set()
        assert [(await task)[0].status for task in tasks] == ["done"] * 3
        assert [runs.states[name]["batch_size"] for name in "abc"] == [64, 32, 64]


async def test_run_waits_for_memory_and_for_a_worker_of_another_run(tmp_path: Path) -> None:
    runs = Runs(tmp_path)
    recipe = recipe_of(train__epochs=8, train__microbatches=2)
    wrap = {"worker-1": runs.hold}
    async with cluster(shards=1, workers=1, timeout=30.0, wrap=wrap) as running:
        host = running.host
        members = running.peers[0].coordinator.members
        table = plan_of(recipe).spec(workers=1, min_workers=1, min_shards=1).table
        size = table_bytes(table, 1) + checkpoint_bytes(table)
        assert members.own_info is not None
        await members.register(replace(members.own_info, memory=5 * size // 2))
        role = worker_role(wrap=runs.hold)
        other = Peer(host.config, new_identity("other"), SECRET, role=role, join=host.address)
        async with other.running():
            tasks = {"a": runs.submit(running, "a", recipe)}
            await until(lambda: len(runs.workers("a")) == 2)
            tasks["b"] = runs.submit(running, "b", recipe)
            await until(lambda: [len(runs.workers(name)) for name in "ab"] == [1, 1])
            starved = "a" if runs.workers("a") == {"other"} else "b"
            tasks["c"] = runs.submit(running, "c", recipe)
            await until(lambda: "free memory on shard-0" in str(host.view.map.queue))
            await other.drain()
        await until(lambda: (running.peers[0].runs.document(starved) or {})["waits_for"] == STARVED)
        runs.released.set()
        expected = train_reference(recipe, 2, "numpy")
        for task in tasks.values():
            np.testing.assert_array_equal((await task)[1], expected)


async def test_exception_in_a_computation_ends_its_run_but_no_worker(tmp_path: Path) -> None:
    runs = Runs(tmp_path)

    def fail() -> None:
        if not runs.released.is_set():
            raise MemoryError("the minibatch is too large")

    wrap = dict.fromkeys(("worker-1", "worker-2"), lambda inner: Wrapped(inner, fail, lambda: None))
    async with cluster(shards=1, workers=2, timeout=30.0, wrap=wrap) as running:
        result, _ = await runs.submit(running, "again", recipe_of(), workers=2)
        assert (result.status, result.exit_code) == ("failed", 2)
        assert "worker-2: the minibatch is too large" in str(result.error)
        await until(lambda: not any(peer.view.map.runs for peer in (running.host, *running.peers)))
        runs.released.set()
        result, _ = await runs.submit(running, "again", recipe_of(), workers=2, min_workers=2)
        assert result.status == "done"


async def test_pinned_worker_computes_only_for_its_run(tmp_path: Path) -> None:
    runs = Runs(tmp_path)
    async with cluster(both=1, timeout=30.0) as running:
        host = running.host
        role = worker_role(task="other", run="mine")
        async with Peer(
            host.config, new_identity("own"), SECRET, role=role, join=host.address
        ).running():
            tasks = [
                runs.submit(running, "mine", recipe_of(), task="other"),
                runs.submit(running, "other", recipe_of()),
            ]
            assert [(await task)[0].status for task in tasks] == ["done", "done"]
    assert (runs.workers("mine"), runs.workers("other")) == ({"own"}, {"peer-0"})


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
async def test_two_hundred_runs_leave_nothing_behind(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)  # captured records would keep their exceptions' frames
    task = plan_of(recipe_of(train__epochs=1, train__batch_size=512)).task
    diverging = plan_of(recipe_of(train__epochs=1, train__learning_rate=1e30)).task

    async def train(number: int) -> None:
        plan = (diverging if number % 10 == 0 else task).plan(f"run-{number}")
        spec = plan.spec(workers=3, min_workers=1, min_shards=1)
        async with running.another_driver() as own:
            result, _ = await own.train(plan, spec, tmp_path / plan.run, lambda _: None)
        assert result.status == ("failed" if number % 10 == 0 else "done"), result.error

    async def documents(path: str = "/local/1") -> tuple[int, int]:
        """Count the coordinator's znodes and their bytes."""
        store = running.host.coordinator._store
        below = [await documents(f"{path}/{child}") for child in await store.children(path)]
        size = len((await store.get(path))[0])
        return 1 + sum(count for count, _ in below), size + sum(size for _, size in below)

    def is_idle() -> bool:
        members = running.host.coordinator.members.current.values()
        tables = any(peer.view.map.tables for peer in running.peers)
        return not tables and not any(
            (member.driver and member.name != "host") or member.declined for member in members
        )

    async def footprint(numbers: range) -> dict[str, int]:
        for first in numbers[::4]:  # one of the four has to queue
            await asyncio.gather(*map(train, range(first, first + 4)))
        await until(is_idle)
        gc.collect()
        znodes, size = await documents()
        return {
            "memory": tracemalloc.get_traced_memory()[0],
            "descriptors": len(os.listdir("/proc/self/fd")),
            "functions": sum(type(one) is FunctionType for one in gc.get_objects()),
            "tasks": len(asyncio.all_tasks()),
            "znodes": znodes,
            "znode bytes": size,
        }

    async with cluster(both=2, workers=1, replicas=2, timeout=30.0) as running:
        early = await footprint(range(40))  # the map remembers the last 32 runs
        await footprint(range(40, 120))
        tracemalloc.start()  # only now, because it slows everything down
        try:
            # Python sometimes reallocates its table of interned strings, which takes 15 MB once all
            # tests are imported. That would look like growth unless the old table is traced too.
            await asyncio.to_thread(lambda: all(sys.intern(f"#{n}") for n in range(1 << 20)))
            before = await footprint(range(120, 140))
            after = await footprint(range(140, 200))
        finally:
            tracemalloc.stop()
    assert after["memory"] - before["memory"] <= 60 * 4000, "at most 4 kB for each of 60 runs"
    # Each allowance is far less than a leak in each of the 160 runs in between. The znodes'
    # size varies by up to 170 bytes, whereas keeping only the name of each run would add 1,600.
    allowed = {"descriptors": 40, "tasks": 20, "znodes": 0, "znode bytes": 400}
    assert after["functions"] - before["functions"] < 30, "a run must not leave a callback behind"
    assert all(after[key] - early[key] <= allowed[key] for key in allowed), (early, after)

"""Consecutive runs on one cluster, and orphaned runs whose driver died."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.errors import DataError
from paramserver.base.arrays import Floats
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import ParamserverError
from paramserver.peer.peer import Peer
from paramserver.training.task import Compute, StepResult
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, until
from tests.harness.computes import Poisoned, StartTogether, Wrapped, worker_role
from tests.harness.coordination_clusters import put_config
from tests.harness.faults.proxy import Proxy


async def test_cluster_executes_consecutive_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.monitor.status.survey.TIMEOUT", 30.0)
    async with cluster(both=2) as running:
        for consistency in ("bsp", "asp", "ssp"):
            plan = plan_of(recipe_of(consistency=consistency, train__epochs=1))
            spec = plan.spec(workers=2, min_workers=2, min_shards=2)
            result, weights = await running.train(plan, spec, tmp_path, lambda _: None)
            assert (result.status, result.examples) == ("done", 1438)
            assert len(weights) == plan.task.model.size
        for peer in running.peers:
            await peer.view.changes.until(lambda peer=peer: not peer.view.map.tables, 30.0)
            assert not peer.store.tables, "slices of finished runs must be freed"
        await until(lambda: all(peer.runs.ended for peer in running.peers))
        seen: list[Any] = [await peer._status.gather() for peer in running.peers]
        for status in seen:
            last = status["last_run"]
            assert status["run"] is None
            assert (last["run"], last["status"], last["consistency"]) == (plan.run, "done", "ssp")
            assert last["curves"]["training"]["examples"][-1] == 1438
            assert status["time"] >= status["overview"]["ended"]


async def test_orphaned_run_does_not_block_the_next(tmp_path: Path) -> None:
    async with cluster(both=2) as running:
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        config = PeerConfig(cluster=ClusterConfig(timeout=4.0))
        driver = Peer(
            config, new_identity("driver"), SECRET, join=running.host.address, candidate=False
        )
        async with driver.running():
            orphan = spec.model_copy(update={"driver": tuple(driver.me)})
            await put_config(
                driver.coordinator.records, orphan.name, orphan.model_dump(mode="json")
            )
            view = running.host.view
            assert await view.changes.until(lambda: view.map.default_run is not None, 30.0)
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert (result.status, result.examples) == ("done", 1438)


async def test_worker_joining_mid_run_gets_work(tmp_path: Path) -> None:
    seen: set[str] = set()
    joined = threading.Event()

    def on_progress(state: dict[str, Any]) -> None:
        seen.update(state["workers"])
        if "late" in seen:
            joined.set()

    def wait() -> None:
        assert joined.wait(60)

    wrap = {"peer-0": lambda inner: Wrapped(inner, wait, lambda: None)}
    async with cluster(both=1, wrap=wrap) as running:
        plan = plan_of(recipe_of(mode="hogwild", train__epochs=2, train__batch_size=16))
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        async with running.another_worker("late", after_start_of=plan.run):
            result, _ = await running.train(plan, spec, tmp_path, on_progress)
        assert result.status == "done"
        assert result.examples == 2 * 1438
        assert seen == {"peer-0", "late"}


async def test_run_fails_fast_with_the_workers_errors_if_none_can_start(tmp_path: Path) -> None:
    def refuse(_: Compute) -> Compute:
        raise DataError("/data/mine.csv: no such file")

    async with cluster(both=2, wrap={"peer-0": refuse, "peer-1": refuse}) as running:
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert (result.status, result.exit_code) == ("failed", 2)
        assert "peer-0: /data/mine.csv: no such file" in str(result.error)
        assert len(running.host.coordinator.members.current) == 3, "the peers must survive"


async def test_evicted_worker_joins_the_next_run(tmp_path: Path) -> None:
    poison = [True]

    class Once(Poisoned):
        def gradient(self, weights: Floats | None, *where: Any) -> StepResult:
            return (super() if poison[0] else self._inner).gradient(weights, *where)

    def on_progress(state: dict[str, Any]) -> None:
        states.append(state)
        start.observe(state)

    states: list[dict[str, Any]] = []
    wrap = {
        "peer-0": lambda inner: start.wrap(inner),
        "peer-1": lambda inner: start.wrap(Once(inner, True)),
    }
    async with cluster(both=2, wrap=wrap) as running:
        for number in range(2):
            start = StartTogether(2)
            plan = plan_of(recipe_of(train__epochs=1))
            spec = plan.spec(workers=2, min_workers=2, min_shards=2)
            result, _ = await running.train(plan, spec, tmp_path, on_progress)
            assert result.status == "done"
            assert list(states[-1]["evicted"]) == ([] if number else ["peer-1"])
            poison[0] = False
        assert set(states[-1]["workers"]) == {"peer-0", "peer-1"}


async def test_orphaned_run_is_withdrawn_after_recovery_timeout() -> None:
    async with cluster(both=2) as running:
        plan = plan_of(recipe_of(train__epochs=100_000))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        config = PeerConfig(cluster=ClusterConfig(timeout=4.0))
        driver = Peer(
            config, new_identity("driver"), SECRET, join=running.host.address, candidate=False
        )
        view = running.host.view
        async with driver.running():
            orphan = spec.model_copy(update={"driver": tuple(driver.me), "recovery_timeout": 0.5})
            await put_config(
                driver.coordinator.records, orphan.name, orphan.model_dump(mode="json")
            )
            assert await view.changes.until(lambda: view.map.default_run is not None, 30.0)
        assert await view.changes.until(lambda: view.map.default_run is None, 30.0)
        assert await running.host.coordinator.records.configs() == {}


async def test_worker_survives_withdrawal_of_the_run_it_is_preparing(tmp_path: Path) -> None:
    preparing = threading.Event()
    withdrawn = threading.Event()

    def wait(compute: Compute) -> Compute:
        preparing.set()
        assert withdrawn.wait(60.0)
        return compute

    async with cluster(both=1, wrap={"peer-0": wait}) as running:
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        coordinator = running.host.coordinator
        early = spec.model_copy(update={"name": "early", "driver": tuple(running.host.me)})
        await put_config(coordinator.records, early.name, early.model_dump(mode="json"))
        assert await asyncio.to_thread(preparing.wait, 60.0)
        await coordinator.records.delete_config(early.name)
        for peer in (running.host, *running.peers):
            seen = peer.view
            assert await seen.changes.until(lambda seen=seen: seen.map.default_run is None, 30.0)
        withdrawn.set()
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert (result.status, result.examples) == ("done", 1438)


async def test_worker_with_a_stale_map_joins_the_new_attempt(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    async with cluster(shards=1) as running:
        host = running.host
        proxy = Proxy(host.address)
        late = Peer(
            host.config,
            new_identity("late"),
            SECRET,
            role=worker_role("numpy"),
            join=await proxy.start(),
        )
        async with late.running():
            spec = plan_of(recipe_of(train__epochs=100_000)).spec(
                workers=1, min_workers=1, min_shards=1
            )
            spec = spec.model_copy(update={"driver": tuple(host.me)})
            records = host.coordinator.records
            await put_config(records, spec.name, spec.model_dump(mode="json"))

            def state() -> dict[str, Any]:
                return running.peers[0].runs.document() or {}

            await until(lambda: state().get("steps", 0) > 0)
            proxy.frozen = True
            again = spec.model_copy(update={"attempt": spec.attempt + 1, "epochs": 1})
            await put_config(records, spec.name, again.model_dump(mode="json"))
            # This shows that the worker's map was stale. Another peer may update it at any moment.
            await until(lambda: "is at attempt 2, not 1" in caplog.text)
            proxy.frozen = False
            await until(lambda: state().get("phase") == "finished")
            assert (state()["status"], state()["examples"]) == ("done", 1438)
            assert list(state()["workers"]) == ["late"]
        await proxy.close()


async def test_run_fails_if_the_cluster_map_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 8000
    # Without compression, the map grows in equal steps. Only the coordinator limits it.
    monkeypatch.setattr("paramserver.cluster.map.MAX_PLAIN_TABLES", limit)
    monkeypatch.setattr("paramserver.cluster.leader.service.MAX_TABLES_BYTES", 1 << 20)
    monkeypatch.setattr("paramserver.coordination.store.interface.MAX_ZNODE_BYTES", limit)
    async with (
        cluster(both=1) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=5.0
        ) as client,
    ):
        names = (f"{number:020}" for number in range(limit))
        size = len(json.dumps((await client.cluster_map()).dump()))
        largest_entry = 0
        # The entries differ by some digits, and a run's is much larger than a table's.
        while size + 1.2 * largest_entry < limit:
            await client.create_table(next(names), np.zeros(1, np.float32))
            before = size
            size = len(json.dumps((await client.cluster_map()).dump()))
            largest_entry = max(largest_entry, size - before)
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        with pytest.raises(ParamserverError, match="cluster map .* `paramserver tables`"):
            await running.train(plan, spec, tmp_path, lambda _: None)
        for name in await client.tables():
            await client.drop_table(name)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"

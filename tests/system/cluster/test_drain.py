"""A draining peer shuts down promptly, even if other peers are unreachable."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.peer import drain
from paramserver.peer.drain import Drain
from paramserver.peer.peer import Peer
from paramserver.scheduler.messages import Heartbeat, Report, WatchRun
from paramserver.training.driver.table_saver import TableSaver
from paramserver.training.result import Result
from tests.harness.cluster import SECRET, Cluster, cluster, plan_of, recipe_of, until
from tests.harness.coordination_clusters import put_config

DRAIN_LIMIT = 30.0
"""Half of the recovery timeout, for which a drain would wait if it missed an unreachable peer."""


def is_scheduler(peer: Peer) -> bool:
    return any(map(peer.runs.is_primary, peer.view.map.runs))


@contextlib.asynccontextmanager
async def training(directory: Path, **topology: int) -> AsyncIterator[tuple[Cluster, Any]]:
    """Start an endless run; yield the cluster and the task that returns the run's result."""
    plan = plan_of(recipe_of(train__epochs=100_000))
    steps = asyncio.Event()
    async with cluster(**topology) as running:
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        task = asyncio.create_task(
            running.train(plan, spec, directory, lambda state: state["steps"] and steps.set())
        )
        await steps.wait()
        yield running, task


@pytest.mark.parametrize("replicas", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_drain_does_not_wait_for_an_unreachable_coordinator(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, replicas: int
) -> None:
    async with training(tmp_path, both=replicas, replicas=replicas) as (running, task):
        await running.host._listener.close(0.1)  # the coordinator becomes unreachable
        leaving = next(one for one in running.peers if is_scheduler(one))
        assert await leaving.coordinator.changes.until(
            lambda: leaving.coordinator.state != "connected", DRAIN_LIMIT
        )
        async with asyncio.timeout(DRAIN_LIMIT):
            await leaving.drain()
        result: Result = (await task)[0]
    assert "the coordinator is unreachable" in caplog.text
    assert result.status == "stopped"
    assert result.checkpoint is not None


async def test_last_shard_waits_for_the_final_checkpoint_without_a_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saving = asyncio.Event()
    may_save = asyncio.Event()
    steps = asyncio.Event()
    save_final = TableSaver.save_final

    async def delayed_save(self: TableSaver, *how: Any) -> None:
        saving.set()
        await may_save.wait()
        await save_final(self, *how)

    monkeypatch.setattr(TableSaver, "save_final", delayed_save)
    monkeypatch.setattr(drain, "LEAVE_TIMEOUT", 0.9)
    plan = plan_of(recipe_of(train__epochs=100_000, cluster__timeout=1.0))
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    async with cluster(both=1, timeout=1.0) as running:
        shard = running.peers[0]
        async with running.another_driver() as driven:
            task = asyncio.create_task(
                driven.train(plan, spec, tmp_path, lambda state: state["steps"] and steps.set())
            )
            await steps.wait()
            await running.host._listener.close(0.1)
            await until(lambda: shard.coordinator.state != "connected")
            leaving = asyncio.create_task(shard.drain())
            await saving.wait()
            assert not (await asyncio.wait({leaving}, timeout=1.5))[0]
            may_save.set()
            result: Result = (await task)[0]
        await asyncio.wait_for(leaving, DRAIN_LIMIT)
    assert result.status == "stopped"
    assert result.checkpoint is not None


async def test_slices_are_handed_off_despite_a_brief_coordinator_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with training(tmp_path, both=3, replicas=2) as (running, task):
        view = running.host.view
        clock = asyncio.get_running_loop().time
        leaving = next(one for one in running.peers if is_scheduler(one))
        back = clock() + 1.5
        state = Coordinator.state.fget
        assert state is not None
        monkeypatch.setattr(
            Coordinator,
            "state",
            property(lambda self: "suspended" if clock() < back else state(self)),
        )
        await leaving.drain()
        assert not view.map.primary_slices(*leaving.me)
        assert not task.done()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_draining_a_replicated_peer_does_not_stop_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def skip_handoff(self: Drain) -> None:
        """Simulate a handoff that does not complete in time."""

    monkeypatch.setattr(Drain, "_hand_off_slices", skip_handoff)
    async with training(tmp_path, both=3, replicas=2) as (running, task):
        leaving = next(one for one in running.peers if is_scheduler(one))
        await leaving.drain()
        assert not task.done()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_queued_run_is_not_placed_on_a_draining_peer(tmp_path: Path) -> None:
    async with training(tmp_path, both=1) as (running, task):
        view = running.host.view
        records = running.host.coordinator.records
        plan = plan_of(recipe_of())
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        spec = spec.model_copy(update={"driver": tuple(running.host.me)})
        asked: list[Any] = []
        running.peers[0].requests.handlers[WatchRun] = asked.append
        await put_config(records, spec.name, spec.model_dump(mode="json"))
        async with open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=DRAIN_LIMIT
        ) as client:
            await client.create_table("t", [1.0])  # makes the leader reconcile the runs
        assert not asked, "the leader must not poll the first run; its driver does"
        await running.peers[0].drain()
        assert (await task)[0].status == "stopped"
        here = running.host.coordinator.members
        await here.changes.until(lambda: here.current["peer-0"].leaving, DRAIN_LIMIT)
        assert view.map.default_run is None


async def test_drain_does_not_wait_for_a_dead_driver(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plan = plan_of(recipe_of(train__epochs=100_000))
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    config = PeerConfig(cluster=ClusterConfig(timeout=4.0))
    async with cluster(both=1) as running:
        view = running.peers[0].view
        driver = Peer(
            config, new_identity("driver"), SECRET, join=running.host.address, candidate=False
        )
        async with driver.running():
            orphan = spec.model_copy(update={"driver": tuple(driver.me)})
            await put_config(
                driver.coordinator.records, orphan.name, orphan.model_dump(mode="json")
            )
            assert await view.changes.until(lambda: view.map.default_run is not None, 30.0)
        async with asyncio.timeout(DRAIN_LIMIT):
            await running.peers[0].drain()
    assert "its driver driver is unreachable" in caplog.text


async def test_drain_does_not_wait_for_an_unresponsive_scheduler(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def hang(_: Any) -> None:
        await asyncio.Event().wait()

    async with training(tmp_path, shards=1, workers=1) as (running, task):
        running.peers[0].requests.handlers.update({Report: hang, Heartbeat: hang})
        async with asyncio.timeout(DRAIN_LIMIT):
            await running.peers[1].drain()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert "the scheduler is unreachable" in caplog.text


async def test_drain_hands_off_the_scheduler_and_its_worker_leaves_gracefully(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with training(tmp_path, both=3, replicas=2) as (running, task):
        leaving = next(one for one in running.peers if is_scheduler(one))
        await leaving.drain()
        scheduler = next(one for one in running.peers if is_scheduler(one))
        run = scheduler.runs.document()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert scheduler is not leaving
    assert run is not None
    assert f"{leaving.me.name} left" in str(run["events"])
    assert "registering again" not in caplog.text, "a worker that left must not rejoin"


async def test_former_scheduler_does_not_report_its_last_state_as_the_outcome(
    tmp_path: Path,
) -> None:
    async with training(tmp_path, shards=2, workers=1, replicas=2) as (running, task):
        former = next(one for one in running.peers if is_scheduler(one))
        successor = next(one for one in running.peers[:2] if one is not former)
        await former.drain()
        await until(lambda: is_scheduler(successor))
        await successor.drain()  # the last shard stops the run
        result: Result = (await task)[0]
        await until(lambda: former.runs.ended is not None)
        ended = former.runs.ended
        assert ended is not None
        assert (ended.entry.name, ended.scheduler.id) == (result.run, successor.me)
        assert ended.document is None

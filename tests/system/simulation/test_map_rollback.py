"""The coordinator rolls back to a map that only some peers, or none, have seen replaced."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from paramserver.base.waiting import cancel_and_wait
from paramserver.cluster.leader.service import Leader
from paramserver.cluster.messages import CreateTable, Probe
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.coordination.store.interface import ANY, Delete, Set
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.ownership import discard, read_submitted
from paramserver.training.driver.plan import Plan
from tests.harness.cluster import until
from tests.harness.coordination_clusters import put_config
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

SHARD_AND_WORKER = (True, True)
RECOVERY_TIMEOUT = 30.0


class Rollback:
    """A host and three shards, of which "peer-0" is the leader and "peer-1" its successor."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loop = SimulatedLoop(1)
        self.cluster = Cluster(
            Fabric(self.loop, Trace()),
            [SHARD_AND_WORKER] * 3,
            timeout=10.0,
            recovery_timeout=RECOVERY_TIMEOUT,
            work=0.1,
            replicas=2,
        )
        self.peers: dict[str, Peer] = {}
        self._monkeypatch = monkeypatch
        self._path = f"{self.cluster.base}/map"

    async def start(self) -> None:
        for member in (self.cluster.host, *self.cluster.members):
            member.start()
            self.peers[member.name] = await member.running()
            await asyncio.sleep(1.0)
        self.cluster.first_map = self.cluster.tree.get(self._path)[0]

    async def create(self, table: str, leader: str) -> None:
        await until(lambda: self.peers[leader].coordinator.election.leads)
        request = CreateTable(table, TableSpec(size=4).model_dump(mode="json"))
        await self.peers["host"].pool.request(self.peers[leader].address, request, timeout=10.0)

    async def create_and_roll_back(self, table: str, *, seen_by: set[str]) -> None:
        """Create a table, and roll the map back before the other peers' watches have read it."""
        with self._monkeypatch.context() as patch, slow_leader():
            for name in self.peers.keys() - seen_by:
                patch.setattr(self.peers[name], "_apply_map", lambda *_: None)
            await self.create(table, "peer-0")
            await until(lambda: all(table in self.peers[one].view.map.tables for one in seen_by))
            self.cluster.write(Set(self._path, self.cluster.first_map, ANY))
            await asyncio.sleep(0.1)  # for the reads in flight

    def train(self, name: str, directory: Path, *, epochs: int) -> asyncio.Task[RunOutcome]:
        """Drive a run that needs all workers, and gives up sooner than the leader does."""
        spec = TableRunSpec(
            name=name,
            min_in_use=1024,
            table=TableSpec(size=256, optimizer=Optimizer(name="sgd", learning_rate=1.0)),
            batch_size=16,
            examples=64,
            epochs=epochs,
            min_workers=3,
            recovery_timeout=RECOVERY_TIMEOUT / 2,
        )
        (directory / name).mkdir()
        run = SimulatedRun(self.peers["host"], spec, directory / name, 100.0)
        return self.loop.create_task(run.run(), context=self.cluster.host.process.context.copy())

    async def damage(self, fault: str) -> None:
        """Roll the map back, make it invalid, or delete it with all runs; wait for the watches."""
        cluster = self.cluster
        if fault == "wipe":
            configs = f"{cluster.base}/config"
            for path in (self._path, *(f"{configs}/{n}" for n in cluster.tree.children(configs))):
                cluster.write(Delete(path, ANY))
        else:
            cluster.write(Set(self._path, cluster.first_map if fault == "old map" else b"[]", ANY))
        await until(lambda: bool(self.peers["host"].coordinator.faults))

    def depose(self) -> None:
        leader = self.cluster.leader()
        assert leader is not None
        self.cluster.write(Delete(leader[0], ANY))

    async def agreed_tables(self) -> set[str]:
        """Wait until every peer follows the stored map, and return its tables."""
        await asyncio.sleep(10.0)
        stored = json.loads(self.cluster.tree.get(self._path)[0])["value"]
        for name, peer in self.peers.items():
            assert peer.view.map.dump() == stored, name
            assert not peer.coordinator.faults
            assert peer.store.tables.keys() == peer.view.map.primary_slices(*peer.me).keys()
        return set(stored["tables"])


@contextlib.contextmanager
def slow_leader() -> Iterator[None]:
    """Let everything in the block happen between two of the leader's reconciliations."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Leader, "_reconcile", lambda _: asyncio.sleep(0))
        yield


Simulate = Callable[[Callable[[Rollback], Awaitable[None]]], None]


@pytest.fixture
def simulate(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Simulate:
    caplog.set_level(logging.CRITICAL)
    random.seed(1)

    def run(scenario: Callable[[Rollback], Awaitable[None]]) -> None:
        rollback = Rollback(monkeypatch)
        try:
            rollback.loop.run_until_complete(rollback.start())
            rollback.loop.run_until_complete(scenario(rollback))
        finally:
            unwind(rollback.loop)
            rollback.loop.close()

    return run


@pytest.mark.parametrize("seen_by", [set(), {"peer-2"}])
def test_leader_restores_its_own_write_that_its_watch_missed(
    simulate: Simulate, seen_by: set[str]
) -> None:
    async def scenario(rollback: Rollback) -> None:
        await rollback.create_and_roll_back("kept", seen_by=seen_by)
        assert await rollback.agreed_tables() == {"kept"}

    simulate(scenario)


@pytest.mark.parametrize("witness", ["peer-2", "host"])
def test_new_leader_asks_the_members_before_its_first_write(
    simulate: Simulate, witness: str
) -> None:
    async def scenario(rollback: Rollback) -> None:
        await rollback.create_and_roll_back("kept", seen_by={witness})
        rollback.depose()
        if witness != "host":  # its reply comes after the request to create a table
            process = rollback.cluster.member(witness).process
            rollback.loop.freeze(process)
            rollback.loop.call_later(0.3, rollback.loop.thaw, process)
        await rollback.create("later", "peer-1")
        assert await rollback.agreed_tables() == {"kept", "later"}

    simulate(scenario)


@pytest.mark.parametrize("meanwhile", [None, "other"])
def test_peers_agree_after_the_only_witness_returns(
    simulate: Simulate, meanwhile: str | None
) -> None:
    """With a write in the meantime, two different maps have the same revision.

    The witness's table is then given up, because none of its replicas has ever heard of it.
    """

    async def scenario(rollback: Rollback) -> None:
        await rollback.create("old", "peer-0")
        await asyncio.sleep(0.1)
        rollback.cluster.first_map = rollback.cluster.tree.get(f"{rollback.cluster.base}/map")[0]
        await rollback.create_and_roll_back("first", seen_by={"host"})
        rollback.depose()
        # The host keeps serving the coordinator, but answers no probe.
        handlers = rollback.peers["host"].requests.handlers
        answer = handlers.pop(Probe)
        await asyncio.sleep(1.0)
        if meanwhile is not None:
            await rollback.create(meanwhile, "peer-1")
        handlers[Probe] = answer
        assert await rollback.agreed_tables() == {"old", meanwhile or "first"}

    simulate(scenario)


@pytest.mark.parametrize("fault", ["old map", "wipe", "invalid map"])
def test_run_that_ends_while_the_map_is_lost_delays_no_other(
    simulate: Simulate, fault: str, tmp_path: Path
) -> None:
    async def scenario(rollback: Rollback) -> None:
        first = rollback.train("first", tmp_path, epochs=2)
        await until(lambda: all("first" in peer.view.map.runs for peer in rollback.peers.values()))
        await asyncio.sleep(0.1)  # for the scheduler to read the run's configuration
        with slow_leader():
            await rollback.damage(fault)
            await first
            if fault == "invalid map":
                await rollback.damage("wipe")
        ended = rollback.loop.time()
        check_final_state(await rollback.train("second", tmp_path, epochs=1), fault_free=False)
        assert rollback.loop.time() - ended < RECOVERY_TIMEOUT / 4
        assert await rollback.agreed_tables() == set()
        assert not rollback.cluster.tree.children(f"{rollback.cluster.base}/outcomes")

    simulate(scenario)


def test_wait_for_a_lost_run_neither_blocks_failover_nor_fails_queued_runs(
    simulate: Simulate, tmp_path: Path
) -> None:
    """The record of the withdrawal is lost too, so the leader cannot know that the run is over."""

    async def scenario(rollback: Rollback) -> None:
        view = rollback.peers["host"].view
        cluster = rollback.cluster
        await rollback.create("kept", "peer-0")
        first = rollback.train("first", tmp_path, epochs=2)
        await until(lambda: "first" in view.map.runs)
        with slow_leader():
            await first
            await rollback.damage("wipe")
        second = rollback.train("second", tmp_path, epochs=1)
        (chain,) = view.map.chains_of("kept")
        victim = next(member for member in chain.members if member.name != "peer-0")
        cluster.member(victim.name).crash(silently=False)
        cluster.member(victim.name).start()
        await asyncio.sleep(RECOVERY_TIMEOUT / 3)
        assert "first" in view.map.runs
        (chain,) = view.map.chains_of("kept")
        assert victim not in chain.members
        assert len(chain.members) == 2
        check_final_state(await second, fault_free=False)

    simulate(scenario)


def test_driver_resubmits_a_run_after_the_map_was_restored(
    simulate: Simulate, tmp_path: Path
) -> None:
    async def scenario(rollback: Rollback) -> None:
        view = rollback.peers["peer-0"].view
        cluster = rollback.cluster
        run = rollback.train("run", tmp_path, epochs=30)
        await until(lambda: "run" in view.map.runs)
        await asyncio.sleep(0.5)
        with pytest.MonkeyPatch.context() as patch:  # the driver is busy
            patch.setattr(Driver, "_resubmit_if_wiped", lambda _: asyncio.sleep(0))
            await rollback.damage("wipe")
            await until(lambda: view.map.runs["run"].config_lost)
            await until(lambda: not rollback.peers["host"].view.lost)
        await until(lambda: not view.map.runs["run"].config_lost)
        assert cluster.tree.children(f"{cluster.base}/config") == ["run"]
        outcome = await run
        check_final_state(outcome, fault_free=False)
        assert outcome.spec.attempt == 1

    simulate(scenario)


@pytest.mark.parametrize("older", [{"attempt": 1}, {"tenure": 1}])
def test_configuration_from_a_backup_does_not_replace_the_current_one(
    simulate: Simulate, tmp_path: Path, older: dict[str, int]
) -> None:
    async def scenario(rollback: Rollback) -> None:
        view = rollback.peers["peer-0"].view
        cluster = rollback.cluster
        records = rollback.peers["host"].coordinator.records
        with pytest.MonkeyPatch.context() as patch:
            spec = Plan.spec
            current = {"attempt": 2, "tenure": 2}
            patch.setattr(Plan, "spec", lambda *a, **k: spec(*a, **k).model_copy(update=current))
            run = rollback.train("run", tmp_path, epochs=30)
            await until(lambda: "run" in view.map.runs)
        await asyncio.sleep(0.5)
        config = await records.get_config("run")
        assert config is not None
        with pytest.MonkeyPatch.context() as patch:  # the driver is busy
            patch.setattr(Driver, "_resubmit_if_wiped", lambda _: asyncio.sleep(0))
            with slow_leader():
                await put_config(records, "run", {**config, **older, "driver": ["gone", 1]})
                await rollback.damage("old map")
            await until(lambda: view.map.runs["run"].config_lost)
            await until(lambda: not rollback.peers["host"].view.lost)
            assert (view.map.runs["run"].attempt, view.map.runs["run"].tenure) == (2, 2)
        await until(lambda: not view.map.runs["run"].config_lost)
        assert await records.get_config("run") == config
        outcome = await run
        check_final_state(outcome, fault_free=False)
        assert outcome.spec.attempt == 2
        assert not cluster.tree.children(f"{cluster.base}/config")

    simulate(scenario)


def test_run_that_is_discarded_while_the_map_is_lost_ends_at_once(
    simulate: Simulate, tmp_path: Path
) -> None:
    async def scenario(rollback: Rollback) -> None:
        view = rollback.peers["peer-0"].view
        records = rollback.peers["host"].coordinator.records
        run = rollback.train("run", tmp_path, epochs=30)
        await until(lambda: "run" in view.map.runs)
        with pytest.MonkeyPatch.context() as patch:  # the driver vanishes
            patch.setattr(Driver, "_withdraw", lambda _: asyncio.sleep(0))
            await cancel_and_wait(run)
        document, spec = await read_submitted(records, "run")
        assert document is not None
        assert spec is not None
        with slow_leader():
            await rollback.damage("old map")
            await discard(records, document, spec, "stopped")
        await asyncio.sleep(RECOVERY_TIMEOUT / 3)
        assert not view.map.runs
        assert not await records.outcomes()

    simulate(scenario)

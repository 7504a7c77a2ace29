"""The coordinator rolls back to a map that only some peers, or none, have seen replaced."""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Awaitable, Callable

import pytest

from paramserver.coordination.store.interface import ANY, Delete, Set
from paramserver.peer.peer import Peer
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.cluster import CreateTable, Probe
from tests.harness.cluster import until
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

SHARD = (True, False)


class Rollback:
    """A host and three shards, of which "peer-0" is the leader and "peer-1" its successor."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loop = SimulatedLoop(1)
        self.cluster = Cluster(
            Fabric(self.loop, Trace()),
            [SHARD] * 3,
            timeout=10.0,
            recovery_timeout=30.0,
            work=0.0,
            replicas=1,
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
        with self._monkeypatch.context() as patch:
            for name in self.peers.keys() - seen_by:
                patch.setattr(self.peers[name], "_apply_map", lambda *_: None)
            await self.create(table, "peer-0")
            await until(lambda: all(table in self.peers[one].view.map.tables for one in seen_by))
            self.cluster.write(Set(self._path, self.cluster.first_map, ANY))
            await asyncio.sleep(0.1)  # for the reads in flight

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
    """With a write in the meantime, two different maps have the same revision."""

    async def scenario(rollback: Rollback) -> None:
        await rollback.create_and_roll_back("first", seen_by={"host"})
        rollback.depose()
        # The host keeps serving the coordinator, but answers no probe.
        handlers = rollback.peers["host"].requests.handlers
        answer = handlers.pop(Probe)
        await asyncio.sleep(1.0)
        if meanwhile is not None:
            await rollback.create(meanwhile, "peer-1")
        handlers[Probe] = answer
        assert await rollback.agreed_tables() == {meanwhile or "first"}

    simulate(scenario)

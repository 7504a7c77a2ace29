"""Health reports in virtual time: every peer names the cause of a problem, soon, and no longer."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.base.timing import ROW_REPORT_INTERVAL
from paramserver.client.connect import Client
from paramserver.cluster.map_view import RemoteMap
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.store.interface import ANY, Delete, Set
from paramserver.errors import NotReady
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.wire.handshake import Identity
from paramserver.training.driver.table_saver import TableSaver
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.loop import Process, SimulatedLoop
from tests.harness.simulation.network import Fabric, SimulatedNetwork
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun

BOTH = (True, True)
SHARD = (True, False)
WORKER = (False, True)
REPORTED_WITHIN = 15.0
TABLE = TableSpec(size=64 * 128, min_slice_bytes=MIN_SLICE_BYTES)


class Lab:
    """A cluster with two replicas per slice, one peer per host, and the leader "peer-0"."""

    def __init__(self, roles: Sequence[tuple[bool, bool]], memory: int | None = None) -> None:
        self.loop = SimulatedLoop(1)
        self.fabric = Fabric(self.loop, Trace())
        self.cluster = Cluster(
            self.fabric,
            roles,
            timeout=10.0,
            recovery_timeout=60.0,
            work=1.0,
            replicas=2,
            shard_memory=memory,
            hosts=[f"host-{index}" for index in range(len(roles))],
        )
        self.report = f"{self.cluster.base}/health"

    async def start(self) -> None:
        for member in (self.cluster.host, *self.cluster.members):
            member.start()
            await member.running()
        await asyncio.sleep(1.0)

    async def create_table(self) -> None:
        leader = await self.cluster.member("peer-0").running()
        request = CreateTable("t", TABLE.model_dump(mode="json"))
        await leader.pool.request(leader.address, request, timeout=10.0)

    async def train(self, directory: Path) -> asyncio.Task[Any]:
        """Start an endless run "r" that writes a checkpoint every 20 s."""
        spec = TableRunSpec(
            name="r", min_in_use=1024, table=TABLE, examples=64, epochs=100_000, batch_size=8
        )
        driver = SimulatedRun(await self.cluster.host.running(), spec, directory, 20.0)
        return self.loop.create_task(driver.run(), context=self.cluster.host.process.context.copy())

    async def firewall(self, name: str, *, drop: bool = True) -> Callable[[], None]:
        """Drop or refuse the connections to a peer, but not from it; return the way to undo that."""
        address = (await self.cluster.member(name).running()).address
        listener = self.fabric.listeners[address]
        listener.dead = drop
        if not drop:
            del self.fabric.listeners[address]
        for link in list(self.fabric.links):
            if link.server.process.name == name:
                link.sever()

        def undo() -> None:
            listener.dead = False
            self.fabric.listeners[address] = listener

        return undo

    @property
    def health(self) -> list[dict[str, Any]]:
        """The health section of each live peer's status document."""
        members: list[Member] = [self.cluster.host, *self.cluster.members]
        return [one.document.status()["health"] for one in members if one.document and not one.down]

    async def all_report(self, *expected: tuple[str, list[str]]) -> list[str]:
        """Wait until each peer reports exactly these (kind, peers); return the messages."""

        def agree() -> bool:
            found = ([(p["kind"], p["peers"]) for p in one["problems"]] for one in self.health)
            return all(one == [*expected] for one in found)

        deadline = self.loop.time() + REPORTED_WITHIN
        while not agree():
            assert self.loop.time() < deadline, self.health
            await asyncio.sleep(0.25)
        assert {one["state"] for one in self.health} == {"degraded" if expected else "ok"}
        return [problem["message"] for problem in self.health[0]["problems"]]

    async def stays(self, state: str, seconds: int = 20) -> None:
        for _ in range(2 * seconds):
            await asyncio.sleep(0.5)
            assert {one["state"] for one in self.health} == {state}, self.health


def simulate(
    roles: Sequence[tuple[bool, bool]],
    scenario: Callable[[Lab], Awaitable[None]],
    memory: int | None = None,
) -> None:
    random.seed(1)
    lab = Lab(roles, memory)
    try:
        lab.loop.run_until_complete(lab.start())
        lab.loop.run_until_complete(scenario(lab))
    finally:
        unwind(lab.loop)
        lab.loop.close()


@pytest.mark.parametrize("drop", [True, False])
def test_firewalled_shard_is_named_until_it_is_reachable(
    drop: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "paramserver.monitor.health")

    async def scenario(lab: Lab) -> None:
        await lab.create_table()
        undo = await lab.firewall("peer-1", drop=drop)
        blamed = ["peer-1"]
        cause, _ = await lab.all_report(("under_replicated", blamed), ("peer_unreachable", blamed))
        assert cause.startswith("table t: only 1 of 2 replicas, because peer-0 cannot reach peer-1")
        await lab.stays("degraded", 5)
        written = lab.cluster.tree.get(lab.report)[1].version
        await lab.stays("degraded", 60)
        assert lab.cluster.tree.get(lab.report)[1].version == written
        assert caplog.messages.count(cause) == 3, "once in each peer's log"
        assert caplog.messages.count("still degraded: under_replicated, peer_unreachable") == 2
        undo()
        await lab.all_report()
        await asyncio.sleep(2.0)
        assert caplog.messages.count("resolved: table t: only 1 of 2 replicas") == 3

    simulate([SHARD, SHARD], scenario)


def test_firewalled_leader_is_named_although_it_reaches_everybody() -> None:
    async def scenario(lab: Lab) -> None:
        await lab.firewall("peer-0")
        (message,) = await lab.all_report(("peer_unreachable", ["peer-0"]))
        assert " from peer-1;" in message

    simulate([SHARD, SHARD], scenario)


def test_worker_behind_nat_leaves_the_leadership_to_a_shard() -> None:
    async def scenario(lab: Lab) -> None:
        for name in ("peer-0", "peer-1"):
            await lab.firewall(name)
        await asyncio.sleep(2 * REPORTED_WITHIN)
        leader = (await lab.cluster.host.running()).coordinator.leader()
        assert leader is not None
        assert leader.name == "peer-2"
        await lab.all_report()

    simulate([WORKER, WORKER, SHARD], scenario)


def test_link_that_only_two_shards_use_is_named(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        lab.fabric.silent |= {("peer-1", "peer-2"), ("peer-2", "peer-1")}
        training = await lab.train(tmp_path)
        # Replication needs one direction, and the measurement of the links tries both.
        first, second = await lab.all_report(
            ("peer_unreachable", ["peer-1"]), ("peer_unreachable", ["peer-2"])
        )
        assert " from peer-2;" in first
        assert " from peer-1;" in second
        assert not training.done()

    simulate([WORKER, SHARD, SHARD], scenario)


def test_routine_failover_and_unreachable_worker_are_no_problem() -> None:
    async def scenario(lab: Lab) -> None:
        await lab.create_table()
        await lab.firewall("peer-3")
        await lab.stays("ok", 10)
        lab.cluster.member("peer-2").crash(silently=False)
        await lab.stays("ok", 10)
        assert "health" not in lab.cluster.tree.children(lab.cluster.base)

    simulate([SHARD, SHARD, SHARD, WORKER], scenario)


def test_lost_shards_are_named_across_leaders_and_damage_to_the_report() -> None:
    async def scenario(lab: Lab) -> None:
        await lab.create_table()
        await asyncio.sleep(3.0)
        lab.cluster.member("peer-2").crash(silently=True)
        await asyncio.sleep(REPORTED_WITHIN)
        expected = ("under_replicated", ["peer-2"])
        assert await lab.all_report(expected) == [
            "table t: only 1 of 2 replicas, because peer-2 left and the cluster has 1 shard: "
            "start another"
        ]
        for damage in (
            Set(lab.report, b'{"request": "", "value": 1}', ANY),
            Delete(lab.report, ANY),
        ):
            lab.cluster.write(damage)
            await asyncio.sleep(0.1)
            await lab.all_report(expected)
        lab.cluster.member("peer-0").crash(silently=False)
        await lab.stays("degraded")
        await lab.all_report(expected)
        lab.cluster.member("peer-3").crash(silently=False)
        assert await lab.all_report(("unavailable", ["peer-3"])) == [
            "table t: no live replica, because peer-3 has left the cluster"
        ]

    simulate([WORKER, WORKER, SHARD, SHARD], scenario)


def test_table_that_loses_its_last_replica_is_not_logged_as_resolved(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "paramserver.monitor.health")

    async def scenario(lab: Lab) -> None:
        await lab.create_table()
        for name in ("peer-1", "peer-2"):
            await asyncio.sleep(REPORTED_WITHIN)
            lab.cluster.member(name).crash(silently=False)
        await asyncio.sleep(2 * REPORTED_WITHIN)

    simulate([WORKER, SHARD, SHARD], scenario)
    assert "table t: no live replica, because peer-2 has left the cluster" in caplog.messages
    assert not [message for message in caplog.messages if message.startswith("resolved")]


def test_missing_leader_is_reported() -> None:
    async def scenario(lab: Lab) -> None:
        for member in (lab.cluster.host, *lab.cluster.members):
            (await member.running()).coordinator.leader = lambda: None
        await lab.all_report(("no_leader", []))

    simulate([SHARD], scenario)


def test_every_peer_knows_the_age_and_the_failure_of_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise NotReady("the disk is full")

    def ages(lab: Lab) -> set[tuple[int, bool]]:
        checkpoints = (one["checkpoints"]["r"] for one in lab.health)
        return {(int(one["age"] // 5) * 5, one["saved"]) for one in checkpoints}

    async def scenario(lab: Lab) -> None:
        monkeypatch.setattr("time.time", lab.loop.time)
        training = await lab.train(tmp_path)
        await asyncio.sleep(12.5)
        assert ages(lab) == {(10, False)}
        await asyncio.sleep(20.0)
        assert ages(lab) == {(10, True)}
        monkeypatch.setattr(TableSaver, "_save", fail)
        await asyncio.sleep(10.0)
        assert await lab.all_report(("checkpoint_failed", [])) == [
            "run r: its last checkpoint failed: the disk is full"
        ]
        assert min(ages(lab)) >= (20, True)
        assert not training.done()

    simulate([BOTH, SHARD, WORKER], scenario)


def test_every_peer_knows_the_rows_and_a_shard_that_fills_up() -> None:
    async def scenario(lab: Lab) -> None:
        name = lab.cluster.config.cluster.name
        me = PeerId("client", 1)
        network = SimulatedNetwork(
            lab.fabric, Process("client"), Identity(name, *me, "client"), 60.0
        )
        pool = ConnectionPool(network)
        host = await lab.cluster.host.running()
        client = Client(name, pool, RemoteMap(pool, [host.address]), me, 30.0)
        table = await client.create_sparse_table("t", dim=19, optimizer="sgd", slices=4)

        async def grow(start: int, stop: int) -> None:
            await table.push(np.arange(start, stop), np.ones((stop - start, 19)))

        def check(rows: int, shards: int) -> None:
            for one in (lab.cluster.host, *lab.cluster.members):
                if one.document is not None and not one.down:
                    document: Any = one.document.status()
                    found = document["map"]["tables"]["t"]["rows"]["rows"]
                    assert (found["rows"], found["bytes"]) == (rows, 100 * rows)
                    parts = [part["rows"] for part in found["shards"].values()]
                    assert (len(parts), found["skew"]) == (shards, max(parts) * shards / rows)
                    memory = {"used": 100 * rows, "limit": 100_000}
                    assert [*document["shard_memory"].values()] == [memory] * shards

        await grow(0, 100)
        await lab.stays("ok", 10)
        check(100, 2)
        written = lab.cluster.tree.get(lab.report)[1].version
        for second in range(30):
            await grow(100 + 20 * second, 120 + 20 * second)
            await lab.stays("ok", 1)
        await lab.stays("ok", 10)
        check(700, 2)
        writes = lab.cluster.tree.get(lab.report)[1].version - written
        assert 4 <= writes <= 30 / ROW_REPORT_INTERVAL + 2

        await grow(700, 950)
        await lab.all_report(("shard_full", ["peer-0"]), ("shard_full", ["peer-1"]))
        lab.cluster.member("peer-0").crash(silently=False)
        await asyncio.sleep(2 * REPORTED_WITHIN)
        check(950, 1)
        await client.drop_table("t")
        await lab.all_report()

    simulate([SHARD, SHARD, WORKER], scenario, memory=100_000)

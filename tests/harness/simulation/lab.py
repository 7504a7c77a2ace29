"""A simulated cluster with one peer on each host, whose links a test can slow down."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from paramserver.base import Consistency
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.scheduler.machine.run import BaseRun
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric, Uplink
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

MBIT = 1e6 / 8
ETHERNET = (0.0, 50 * MBIT)
"""The one-way delay in seconds, and the bytes per second, of a wired link."""
WIFI = (0.003, 40 * MBIT)
"""The one-way delay in seconds, and the bytes per second, of a wireless link."""
REMOTE = (0.025, 1000 * MBIT)
"""The one-way delay in seconds, and the bytes per second, of a link to a distant host."""
TABLE = TableSpec(
    size=64 * 128,
    optimizer=Optimizer(name="sgd", learning_rate=1.0),
    min_slice_bytes=MIN_SLICE_BYTES,
)
RUN = TableRunSpec(
    name="r", table=TABLE, examples=64, epochs=45, batch_size=8, min_shards=3, min_in_use=1024
)
SETTLE_TIMEOUT = 25.0
Roles = tuple[bool, bool]
SHARD = (True, False)
WORKER = (False, True)
BOTH = (True, True)
LARGE = TableSpec(size=1 << 18, optimizer=TABLE.optimizer, min_slice_bytes=1 << 17)
SLOW = (0.003, 8 * MBIT)


class Lab:
    """Peer i is on host i, by default as a shard and a worker; the first to start is the leader."""

    def __init__(self, roles: Sequence[Roles], seed: int, replicas: int) -> None:
        self.loop = SimulatedLoop(seed)
        self.fabric = Fabric(self.loop, Trace())
        self.cluster = Cluster(
            self.fabric,
            roles,
            timeout=10.0,
            recovery_timeout=60.0,
            work=0.4,
            replicas=replicas,
            hosts=[f"host-{index}" for index in range(len(roles))],
        )
        self.members = self.cluster.members
        self.ever_used: set[int] = set()

    def connect(self, link: tuple[float, float], *peers: int) -> Uplink:
        self.fabric.uplinks.append(Uplink({f"peer-{index}" for index in peers}, *link))
        return self.fabric.uplinks[-1]

    async def start(self, *peers: int) -> None:
        if self.cluster.host.peer is None:
            self.cluster.host.start()
            host = await self.cluster.host.running()
            host.view.changes.subscribe(lambda: self.ever_used.update(self.used))
        for index in peers or range(len(self.members)):
            self.members[index].start()
            await self.members[index].running()

    @property
    def map(self) -> ClusterMap:
        assert self.cluster.host.peer is not None
        return self.cluster.host.peer.view.map

    @property
    def used(self) -> set[int]:
        return {int(m.name[-1]) for chain in self.map.chains for m in chain.all_members}

    @property
    def run(self) -> BaseRun:
        """The state of the run at its scheduler."""
        scheduler = self.map.scheduler(RUN.name)
        assert scheduler is not None
        peer = next(member.peer for member in self.members if member.name == scheduler.name)
        assert peer is not None
        service = peer.runs._hosted[RUN.name].service
        assert service is not None
        return service.run

    def label(self, peer: int) -> None:
        self.cluster.placement_groups[f"peer-{peer}"] = "slow"

    async def blamed_within(self, seconds: int) -> set[str]:
        """Return the peers that the driver blames for a slow link, as soon as there are any."""
        health = (await self.cluster.host.running()).health
        for _ in range(seconds):
            await asyncio.sleep(1.0)
            for problem in health.problems():
                if problem["kind"] == "slow_link":
                    assert "cluster.placement_group" in problem["message"]
                    return {*problem["peers"]}
        return set()

    async def create_table(self) -> None:
        host = await self.cluster.host.running()
        request = CreateTable("t", TABLE.model_dump(mode="json"))
        leader = host.coordinator.leader()
        assert leader is not None
        await host.pool.request(leader.address, request, timeout=10.0)

    async def train(self, spec: TableRunSpec, directory: Path) -> asyncio.Task[RunOutcome]:
        driver = SimulatedRun(await self.cluster.host.running(), spec, directory, 1000.0)
        return self.loop.create_task(driver.run(), context=self.cluster.host.process.context.copy())

    async def settles_on(self, *peers: int, within: float = SETTLE_TIMEOUT) -> None:
        """Wait until exactly these peers have slices, and nothing has changed for two seconds."""
        deadline = self.loop.time() + within
        revision = 0
        while self.used != {*peers} or self.map.revision != revision:
            assert self.loop.time() < deadline, self.used
            revision = self.map.revision
            await asyncio.sleep(2.0)
        assert not any(c.in_transition or len(c.members) != c.replicas for c in self.map.chains)


def simulate(
    roles: Sequence[Roles],
    scenario: Callable[[Lab], Awaitable[None]],
    seed: int = 1,
    replicas: int = 2,
) -> None:
    random.seed(seed)
    lab = Lab(roles, seed, replicas)
    try:
        lab.loop.run_until_complete(scenario(lab))
    finally:
        unwind(lab.loop)
        lab.loop.close()


def endless(consistency: Consistency) -> TableRunSpec:
    table = LARGE.model_copy(update={"consistency": consistency})
    return RUN.model_copy(update={"table": table, "epochs": 100_000})

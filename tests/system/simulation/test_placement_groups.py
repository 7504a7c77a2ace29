"""A shard behind a slow link is named, and a placement group keeps slices off it. Time is virtual."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from itertools import product
from pathlib import Path

import pytest

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Consistency, Optimizer, TableSpec
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.invariants import InvariantChecker, check_final_state
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric, Uplink
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

MBIT = 1e6 / 8
ETHERNET, WIFI, REMOTE = (0.0, 50 * MBIT), (0.003, 40 * MBIT), (0.025, 1000 * MBIT)
"""One-way delay in seconds, and bytes per second."""
TABLE = TableSpec(
    size=64 * 128,
    optimizer=Optimizer(name="sgd", learning_rate=1.0),
    min_slice_bytes=MIN_SLICE_BYTES,
)
RUN = TableRunSpec(name="r", table=TABLE, examples=64, epochs=45, batch_size=8, min_shards=3)
SETTLE_TIMEOUT = 25.0
Roles = tuple[bool, bool]
SHARD, WORKER, BOTH = (True, False), (False, True), (True, True)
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
        host, request = (
            await self.cluster.host.running(),
            CreateTable("t", TABLE.model_dump(mode="json")),
        )
        leader = host.coordinator.leader()
        assert leader is not None
        await host.pool.request(leader.address, request, timeout=10.0)

    async def train(self, spec: TableRunSpec, directory: Path) -> asyncio.Task[RunOutcome]:
        driver = SimulatedRun(await self.cluster.host.running(), spec, directory, 1000.0)
        return self.loop.create_task(driver.run(), context=self.cluster.host.process.context.copy())

    async def settles_on(self, *peers: int, within: float = SETTLE_TIMEOUT) -> None:
        """Wait until exactly these peers have slices, and nothing has changed for two seconds."""
        deadline, revision = self.loop.time() + within, 0
        while self.used != {*peers} or self.map.revision != revision:
            assert self.loop.time() < deadline, self.used
            revision = self.map.revision
            await asyncio.sleep(2.0)
        assert not any(c.in_transition or len(c.members) != c.replicas for c in self.map.chains)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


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


@pytest.mark.parametrize(
    ("seed", "consistency", "link", "slow"),
    [
        (0, "bsp", WIFI, 0),
        *(
            pytest.param(seed, mode, link, (seed + seed // 3) % 3, marks=pytest.mark.long)
            for seed, (mode, link) in enumerate(
                product(("bsp", "ssp", "asp"), (ETHERNET, WIFI, REMOTE)), 1
            )
        ),
    ],
)
def test_a_run_uses_the_slow_host_only_while_another_is_down(
    tmp_path: Path, seed: int, consistency: Consistency, link: tuple[float, float], slow: int
) -> None:
    table = TABLE.model_copy(update={"consistency": consistency})
    spec = RUN.model_copy(update={"table": table})
    fast = sorted({0, 1, 2} - {slow})

    async def scenario(lab: Lab) -> None:
        lab.connect(link, slow)
        lab.label(slow)
        lab.fabric.on_reply = InvariantChecker(lab.cluster, spec, expects_repair=False).on_reply
        await lab.start()
        run = await lab.train(spec, tmp_path)
        await lab.settles_on(*fast)
        assert lab.ever_used == {*fast}
        for victim, other in (fast, fast[::-1]):
            lab.members[victim].crash(silently=seed % 2 == 1)
            await lab.settles_on(slow, other)
            await lab.start(victim)
            await lab.settles_on(*fast)
        outcome = await asyncio.wait_for(run, 600.0)
        assert outcome.spec.attempt == 1
        check_final_state(outcome, fault_free=False)

    simulate([BOTH] * 3, scenario, seed)


@pytest.mark.parametrize("replicas", [1, 2])
def test_neither_a_late_slow_host_nor_the_leaders_death_puts_slices_on_it(replicas: int) -> None:
    async def scenario(lab: Lab) -> None:
        lab.label(3)
        await lab.start(0, 1, 2)
        await lab.create_table()
        await lab.start(3)
        await lab.settles_on(0, 1, 2)
        if replicas > 1:
            lab.members[0].crash(silently=False)
            await lab.settles_on(1, 2)
        assert 3 not in lab.ever_used

    simulate([BOTH] * 4, scenario, replicas=replicas)


def test_the_slow_host_stands_in_while_the_others_cannot_reach_each_other(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        lab.label(0)
        await lab.start()
        await lab.train(RUN.model_copy(update={"epochs": 100_000}), tmp_path)
        await lab.settles_on(1, 2)
        cut = [("peer-1", "peer-2"), ("peer-2", "peer-1")]
        lab.fabric.silent.update(cut)
        await lab.settles_on(0, 1)  # the cluster does without one end of the broken link
        for direction in cut:
            lab.fabric.heal(direction)
        await lab.settles_on(1, 2, within=60.0)

    simulate([BOTH] * 3, scenario)


def endless(consistency: Consistency) -> TableRunSpec:
    table = LARGE.model_copy(update={"consistency": consistency})
    return RUN.model_copy(update={"table": table, "epochs": 100_000})


@pytest.mark.parametrize(
    ("roles", "slow", "consistency", "replicas"),
    [
        ([SHARD, SHARD, SHARD, WORKER], 0, "bsp", 2),
        pytest.param([BOTH] * 3, 2, "asp", 2, marks=pytest.mark.long),
        pytest.param([BOTH] * 3, 1, "bsp", 1, marks=pytest.mark.long),
        pytest.param([BOTH] * 4, 1, "bsp", 3, marks=pytest.mark.long),
        pytest.param([SHARD, SHARD, SHARD, WORKER], 2, "ssp", 1, marks=pytest.mark.long),
    ],
)
def test_the_shard_whose_link_holds_a_run_back_is_named_until_it_has_a_placement_group(
    tmp_path: Path, roles: list[Roles], slow: int, consistency: Consistency, replicas: int
) -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(SLOW, slow)
        await lab.start()
        await lab.train(endless(consistency), tmp_path)
        assert not await lab.blamed_within(10)
        assert await lab.blamed_within(50) == {f"peer-{slow}"}
        if replicas > 1:
            lab.members[slow].crash(silently=False)
            lab.label(slow)
            await lab.start(slow)
            await asyncio.sleep(10.0)
            assert slow not in lab.used
            assert not await lab.blamed_within(1)

    simulate(roles, scenario, replicas=replicas)


@pytest.mark.parametrize(
    ("slow", "consistency"),
    [
        ([0, 1, 2, 3, 4], "bsp"),
        ([3], "bsp"),
        pytest.param([3], "asp", marks=pytest.mark.long),
        pytest.param([0, 1, 2, 3, 4], "asp", marks=pytest.mark.long),
        pytest.param([], "bsp", marks=pytest.mark.long),
    ],
)
def test_no_shard_is_named_if_a_worker_is_slow_or_the_links_are_equal(
    tmp_path: Path, slow: list[int], consistency: Consistency
) -> None:
    async def scenario(lab: Lab) -> None:
        for index in slow:
            lab.connect(SLOW, index)
        await lab.start()
        run = await lab.train(endless(consistency), tmp_path)
        assert not await lab.blamed_within(60)
        assert not run.done()

    simulate([SHARD, SHARD, SHARD, WORKER, WORKER], scenario)

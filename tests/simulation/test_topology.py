"""Chains stay on well-connected hosts, in virtual time and over links of different speeds."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path

import pytest

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import CreateTable
from paramserver.cluster.topology.messages import LinkProbe, LinkSample, MeasureLink
from paramserver.cluster.topology.probe import PROBE_BYTES
from paramserver.cluster.topology.survey import RECHECK_AVOIDED
from paramserver.config.spec.run import RunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Consistency, Optimizer, TableSpec
from paramserver.errors import NotReady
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
RUN = RunSpec(name="r", table=TABLE, examples=64, epochs=45, batch_size=8, min_shards=3)
SETTLE_TIMEOUT = 25.0


class Lab:
    """Peer i is a shard and a worker on host i; the first to start is the leader."""

    def __init__(self, hosts: int, seed: int, replicas: int) -> None:
        self.loop = SimulatedLoop(seed)
        self.fabric = Fabric(self.loop, Trace())
        self.cluster = Cluster(
            self.fabric,
            [(True, True)] * hosts,
            timeout=10.0,
            recovery_timeout=60.0,
            work=0.4,
            replicas=replicas,
            hosts=[f"host-{index}" for index in range(hosts)],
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
    def avoided(self) -> dict[str, str]:
        assert self.cluster.host.document is not None
        return dict(self.cluster.host.document.status()["avoided_hosts"])

    async def create_table(self) -> None:
        host, request = (
            await self.cluster.host.running(),
            CreateTable("t", TABLE.model_dump(mode="json")),
        )
        leader = host.coordinator.leader()
        assert leader is not None
        await host.pool.request(leader.address, request, timeout=10.0)

    async def train(self, spec: RunSpec, directory: Path) -> asyncio.Task[RunOutcome]:
        driver = SimulatedRun(await self.cluster.host.running(), spec, directory, 1000.0)
        return self.loop.create_task(driver.run(), context=self.cluster.host.process.context.copy())

    async def settles_on(self, *peers: int, within: float = SETTLE_TIMEOUT) -> None:
        """Wait until exactly these peers have slices, and nothing has changed for two seconds."""
        deadline, revision = self.loop.time() + within, 0
        while self.used != {*peers} or self.map.revision != revision:
            assert self.loop.time() < deadline, (self.used, self.avoided)
            revision = self.map.revision
            await asyncio.sleep(2.0)
        assert not any(c.in_transition or len(c.members) != c.replicas for c in self.map.chains)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def simulate(
    hosts: int, scenario: Callable[[Lab], Awaitable[None]], seed: int = 1, replicas: int = 2
) -> None:
    random.seed(seed)
    lab = Lab(hosts, seed, replicas)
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
        lab.fabric.on_reply = InvariantChecker(lab.cluster, spec, expects_repair=False).on_reply
        await lab.start()
        run = await lab.train(spec, tmp_path)
        await lab.settles_on(*fast)
        assert lab.ever_used == {*fast}
        assert lab.avoided[f"host-{slow}"].startswith(f"slow link to host-{fast[0]} (")
        for victim, other in (fast, fast[::-1]):
            lab.members[victim].crash(silently=seed % 2 == 1)
            await lab.settles_on(slow, other)
            await lab.start(victim)
            await lab.settles_on(*fast)
        outcome = await asyncio.wait_for(run, 600.0)
        assert outcome.spec.attempt == 1
        check_final_state(outcome, fault_free=False)

    simulate(3, scenario, seed)


@pytest.mark.parametrize("replicas", [1, 2])
def test_neither_a_late_slow_host_nor_the_leaders_death_puts_slices_on_it(replicas: int) -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(ETHERNET, 3)
        await lab.start(0, 1, 2)
        await lab.create_table()
        await lab.start(3)
        await lab.settles_on(0, 1, 2)
        await asyncio.sleep(2.0)
        assert 40 < float(lab.avoided["host-3"].split()[-2]) < 60, "Mbit/s"
        if replicas > 1:
            lab.members[0].crash(silently=False)
            await lab.settles_on(1, 2)
        assert 3 not in lab.ever_used

    simulate(4, scenario, replicas=replicas)


@pytest.mark.parametrize(("link", "probes"), [(None, 2), (ETHERNET, 6), (REMOTE, 0)])
def test_a_uniform_network_is_used_evenly(link: tuple[float, float] | None, probes: int) -> None:
    async def scenario(lab: Lab) -> None:
        for index in range(3) if link else ():
            assert link is not None
            lab.connect(link, index)
        await lab.start()
        await lab.create_table()
        placed = lab.map.revision
        await asyncio.sleep(10.0)
        assert (lab.used, lab.avoided) == ({0, 1, 2}, {})
        assert lab.map.revision <= placed + 1
        assert lab.fabric.traffic["LinkProbe"].bytes // PROBE_BYTES == probes

    simulate(3, scenario)


def test_two_hosts_measure_nothing() -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(WIFI, 1)
        await lab.start()
        await lab.create_table()
        await lab.settles_on(0, 1)
        assert "MeasureLink" not in lab.fabric.traffic

    simulate(2, scenario)


def test_a_shard_dials_only_members() -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start()
        shard = await lab.members[0].running()
        with pytest.raises(NotReady, match="its address is unknown"):
            await shard.pool.request(shard.address, MeasureLink(lab.cluster.address), timeout=10.0)

    simulate(1, scenario)


def test_a_flood_of_requests_makes_a_shard_measure_only_one_link() -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(WIFI, 1)
        await lab.start()
        await lab.create_table()
        host, shard = await lab.cluster.host.running(), await lab.members[0].running()

        async def measure() -> object:
            return await host.pool.request(shard.address, MeasureLink("peer-1"), timeout=10.0)

        replies = await asyncio.gather(*[measure() for _ in range(20)], return_exceptions=True)
        assert Counter(map(type, replies)) == {LinkSample: 1, NotReady: 19}
        assert isinstance(await measure(), LinkSample)

    simulate(2, scenario)


@pytest.mark.parametrize("busy", [0, 2])
def test_a_busy_peer_is_not_mistaken_for_a_distant_one(busy: int) -> None:
    async def scenario(lab: Lab) -> None:
        def starve(request: object) -> None:
            process, context = lab.members[busy].process, lab.loop.default_process.context
            if isinstance(request, LinkProbe) and not process.frozen:
                lab.loop.call_soon(lab.loop.freeze, process, context=context)
                lab.loop.call_later(0.03, lab.loop.thaw, process, context=context)

        await lab.start(0, 1, 3)
        await asyncio.sleep(1.0)
        lab.fabric.request_hooks.append(starve)
        await lab.start(2)
        await lab.create_table()
        for _ in range(20):
            await asyncio.sleep(0.5)
            assert not lab.avoided
        assert lab.used == {0, 1, 2, 3}

    simulate(4, scenario)


def test_a_host_whose_link_recovers_gets_its_share() -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(WIFI, 2)
        await lab.start()
        await lab.create_table()
        await lab.settles_on(0, 1)
        lab.fabric.uplinks.clear()
        await lab.settles_on(0, 1, 2, within=RECHECK_AVOIDED + SETTLE_TIMEOUT)
        assert not lab.avoided

    simulate(3, scenario)


def test_the_slow_host_stands_in_while_the_others_cannot_reach_each_other(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(WIFI, 0)
        await lab.start()
        await lab.train(RUN.model_copy(update={"epochs": 100_000}), tmp_path)
        await lab.settles_on(1, 2)
        cut = [("peer-1", "peer-2"), ("peer-2", "peer-1")]
        lab.fabric.silent.update(cut)
        await lab.settles_on(0, 1, 2)
        assert all(any(m.name == "peer-0" for m in chain.members) for chain in lab.map.chains)
        for direction in cut:
            lab.fabric.heal(direction)
        await lab.settles_on(1, 2, within=60.0)

    simulate(3, scenario)


@pytest.mark.parametrize(
    ("labels", "used"),
    [({"peer-0": "home"}, {1, 2}), ({f"peer-{i}": "all" for i in range(3)}, {0, 1, 2})],
)
def test_placement_groups_replace_measurements(labels: dict[str, str], used: set[int]) -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(WIFI, 2)
        lab.cluster.placement_groups = labels
        await lab.start()
        await lab.create_table()
        await lab.settles_on(*used)
        assert lab.avoided == (
            {} if 0 in used else {"host-0": "in placement group home, not the default group"}
        )
        assert "MeasureLink" not in lab.fabric.traffic

    simulate(3, scenario)

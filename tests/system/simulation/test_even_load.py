"""No host of a built-in run sends much more than the others, however the hosts change."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import numpy as np
import pytest

from paramserver.base.wording import suppress_echo
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.shard.messages import Push, PushSums
from paramserver.training.driver import spreading
from tests.harness.simulation.arithmetic import Arithmetic, counts
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.delta_traffic import AspCluster, count_cycle
from tests.harness.simulation.deltas import SGD
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.traffic import FastShardsLoop
from tests.harness.simulation.training import RunOutcome, SimulatedRun

SIZE = 1 << 18
STEPS = 16
COMPUTE_SECONDS = 0.3
MEASURED_STEPS = 2


@pytest.fixture(autouse=True)
def _setting(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    caplog.set_level(logging.CRITICAL)
    monkeypatch.setattr(spreading, "SETTLING_SECONDS", 0.3)
    monkeypatch.setattr(Arithmetic, "overlaps_transfers", False)  # like a built-in model of 1 MB
    # Measuring a link is rare and has its own budget, but one would dominate these few steps.
    monkeypatch.setattr("paramserver.monitor.links.meter.measures_for_host", lambda *_: False)


class EqualHosts:
    """A run with Adam on ``count`` hosts, of which the ``first`` are there from the start."""

    def __init__(self, count: int, first: int, *, elastic: bool, steps: int = STEPS) -> None:
        self.loop = FastShardsLoop(0)
        adam = Optimizer(name="adam", learning_rate=0.1)
        self.spec = TableRunSpec(
            name="run",
            table=TableSpec(size=SIZE, consistency="bsp", microbatches=first, optimizer=adam),
            batch_size=256,
            examples=256 * steps,
            epochs=1,
            min_workers=first,
            min_shards=first,
            min_in_use=count,
            elastic_microbatches=elastic,
        )
        self.cluster = Cluster(
            Fabric(self.loop, Trace()),
            [(True, True)] * count,
            timeout=self.spec.timeout,
            recovery_timeout=self.spec.recovery_timeout,
            work=0.01,
            replicas=2,
            hosts=[f"host-{index}" for index in range(count)],
        )
        self.cluster.disk = 0.001
        self.members = self.cluster.members
        self._steps = asyncio.Queue[int]()
        self.cluster.fabric.request_hooks.append(self._observe)

    def _observe(self, request: object) -> None:
        if isinstance(request, PushSums):
            self._steps.put_nowait(request.step)

    def start(self, hosts: slice) -> None:
        for member in self.members[hosts]:
            member.start()
            member.process.work = COMPUTE_SECONDS
            member.process.min_work = COMPUTE_SECONDS

    async def reach(self, step: int) -> None:
        while await self._steps.get() < step:
            pass
        await asyncio.sleep(COMPUTE_SECONDS / 2)  # until the links are idle

    async def measure(self, step: int, hosts: int) -> tuple[float, float]:
        """Return the busiest host's bytes relative to a ring's, and a worker's pushes in a step."""
        traffic = self.cluster.fabric.traffic
        await self.reach(step)
        traffic.clear()
        before = [member.process.traffic.bytes for member in self.members]
        await self.reach(step + MEASURED_STEPS)
        sent = np.subtract([member.process.traffic.bytes for member in self.members], before)
        ring = 2 * (hosts - 1) / hosts * 4 * SIZE
        pushes = traffic["PushSums"].frames / 2 / hosts
        return sent.max() / MEASURED_STEPS / ring, pushes / MEASURED_STEPS

    def train(self, directory: Path, events: Callable[[], Awaitable[None]]) -> RunOutcome:
        """Train to the end while ``events`` runs."""

        async def main() -> RunOutcome:
            driver = self.cluster.host
            driver.start()
            run = SimulatedRun(await driver.running(), self.spec, directory, interval=1000.0)
            self.start(slice(self.spec.min_workers))
            await asyncio.sleep(1.0)
            training = self.loop.create_task(run.run(), context=driver.process.context.copy())
            return (await asyncio.gather(training, events()))[0]

        random.seed(0)
        directory.mkdir(exist_ok=True)
        with suppress_echo():
            try:
                return self.loop.run_until_complete(asyncio.wait_for(main(), 300))
            finally:
                unwind(self.loop)
                self.loop.close()


def test_eight_hosts_and_the_seven_survivors_send_the_bytes_of_a_ring(tmp_path: Path) -> None:
    hosts = EqualHosts(8, 8, elastic=True)

    async def lose_one() -> None:
        busiest, pushes = await hosts.measure(1, 8)
        assert 1 <= busiest < 1.05
        assert pushes < 12
        hosts.members[3].crash(silently=False)
        busiest, _ = await hosts.measure(STEPS - 4, 7)
        assert 1 <= busiest < 1.07

    assert hosts.train(tmp_path, lose_one).spec.attempt == 1


@pytest.mark.long  # the next test also has the hosts outgrow the slices
def test_ten_hosts_that_join_two_send_the_bytes_of_a_ring(tmp_path: Path) -> None:
    hosts = EqualHosts(12, 2, elastic=True, steps=32)

    async def join() -> None:
        await hosts.reach(2)
        hosts.start(slice(2, None))
        busiest, _ = await hosts.measure(28, 12)
        assert 1 <= busiest < 1.1

    assert hosts.train(tmp_path, join).spec.attempt == 2


def test_more_slices_for_late_hosts_do_not_change_the_weights(tmp_path: Path) -> None:
    two = EqualHosts(2, 2, elastic=False)
    expected = two.train(tmp_path / "two", lambda: two.reach(0))
    hosts = EqualHosts(3, 2, elastic=False)

    async def join() -> None:
        await hosts.reach(2)
        hosts.start(slice(2, None))

    outcome = hosts.train(tmp_path / "three", join)
    assert (expected.spec.table.slices, outcome.spec.table.slices) == (2, 12)
    assert outcome.spec.resumed
    assert outcome.weights.tobytes() == expected.weights.tobytes()


def test_a_cycle_has_one_request_for_each_shard() -> None:
    costs = count_cycle(AspCluster(workers=5, shards=5))
    assert costs["Push"].requests == pytest.approx(4, rel=0.15)
    assert costs["ReplicateSlices"].requests <= 5 * 1.15
    assert "Pull" not in costs


def test_an_asynchronous_run_spreads_over_the_hosts_that_join(tmp_path: Path) -> None:
    hosts = EqualHosts(16, 2, elastic=True)
    table = TableSpec(size=1 << 16, optimizer=SGD, compression=Compression(codec="int2"))
    changes = {
        "table": table,
        "local_optimizer": SGD,
        "auto_local_steps": True,
        "examples": 1 << 13,
    }
    hosts.spec = hosts.spec.model_copy(update=changes)
    primaries = set()

    def observe(request: object) -> None:
        if isinstance(request, Push):
            hosts._steps.put_nowait(request.sequence)

    async def join() -> None:
        await hosts.reach(2)
        hosts.start(slice(2, None))
        view = (await hosts.cluster.host.running()).view
        while (entry := view.map.tables.get(hosts.spec.table_name)) is None or entry.slices < 16:
            await asyncio.sleep(0.1)
        primaries.update(chain[0] for chain in entry.chains)

    hosts.cluster.fabric.request_hooks.append(observe)
    outcome = hosts.train(tmp_path, join)
    assert (outcome.spec.resumed, outcome.spec.table.slices, len(primaries)) == (True, 16, 16)
    assert counts(outcome.spec, outcome.weights).mean(axis=0).min() > 0, "every example is learned"

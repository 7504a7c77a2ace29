"""Trains on three hosts, breaks the link between two of them, and records when the run advances."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise, permutations, product
from pathlib import Path
from typing import Literal, NamedTuple

from paramserver.base.identity import Consistency
from paramserver.cluster.map import ClusterMap
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun

TIMEOUT = 10.0
"""The default of ``cluster.timeout``."""
RECOVERY_TIMEOUT = 60.0
"""The default of ``cluster.recovery_timeout``."""
HOSTS = "abc"
SAMPLE_INTERVAL = 0.25
MAX_STEP_SECONDS = 4.0
"""A longer time without a step is a stall. One worker may compute two whole steps in 3.6 s."""


@dataclass(frozen=True, slots=True)
class BrokenLink:
    """Where the parts of a cluster are, and which link breaks. The scheduler starts on host a.

    Attributes:
        link: Two hosts. If the link breaks one way, the first cannot reach the second.
        how: "drop" discards packets silently; "refuse" resets connections and rejects new ones.
        both_ways: Whether the second host cannot reach the first either.
        leader: The host of the first leader.
        driver: The host of the driver.
        coordinator: The host of the coordinator; "z" is a fourth one.
        consistency: The run's consistency model.
        replicas: The number of replicas of each slice.
        separate: Whether a host's shard and worker are two processes.
    """

    link: str
    how: Literal["drop", "refuse"] = "drop"
    both_ways: bool = True
    leader: str = "a"
    driver: str = "a"
    coordinator: str = "z"
    consistency: Consistency = "bsp"
    replicas: int = 2
    separate: bool = False

    def __str__(self) -> str:
        return (
            f"{self.how}-{self.link[0]}{'-and-' if self.both_ways else '-to-'}{self.link[1]},"
            f"leader={self.leader},driver={self.driver},coordinator={self.coordinator},"
            f"{self.consistency},replicas={self.replicas}{',separate' * self.separate}"
        )


def placements() -> Iterator[BrokenLink]:
    """Yield each way to break a link, for each place of the leader, driver and coordinator.

    The link between the driver and the coordinator is left out: a driver without a session is gone.
    """
    for (one, other), both_ways in product(permutations(HOSTS, 2), (True, False)):
        for leader, driver, coordinator in product(HOSTS, HOSTS, HOSTS + "z"):
            if not (both_ways and one > other) and {driver, coordinator} != {one, other}:
                yield BrokenLink(one + other, "drop", both_ways, leader, driver, coordinator)
                yield BrokenLink(one + other, "refuse", both_ways, leader, driver, coordinator)


class Outcome(NamedTuple):
    """What happened after the link broke.

    Attributes:
        stalls: The (start, end) of each pause of the run, in seconds after the link broke.
        attempts: The run's attempts.
        broken: The cluster map just before the link was repaired.
        repaired: The last cluster map.
        working: The names of the workers that trained after the link was repaired.
    """

    stalls: list[tuple[float, float]]
    attempts: int
    broken: ClusterMap
    repaired: ClusterMap
    working: set[str]


def train_with_broken_link(
    case: BrokenLink,
    directory: Path,
    *,
    broken_for: float,
    repaired_for: float = 0.0,
    seed: int = 1,
) -> Outcome:
    """Train while the link is broken for ``broken_for`` seconds, and then for ``repaired_for`` more."""
    loop = SimulatedLoop(seed)
    random.seed(seed)
    fabric = Fabric(loop, Trace())
    roles = [(True, False), (False, True)] if case.separate else [(True, True)]
    hosts = [*HOSTS * len(roles), case.driver]
    cluster = Cluster(
        fabric,
        [*(role for role in roles for _ in HOSTS), (False, False)],
        timeout=TIMEOUT,
        recovery_timeout=RECOVERY_TIMEOUT,
        work=0.6,
        replicas=case.replicas,
        hosts=hosts,
    )
    *members, client = cluster.members
    host_of = dict(zip([*cluster.members, cluster.host], [*hosts, case.coordinator], strict=True))
    spec = TableRunSpec(
        name="run",
        min_in_use=1024,
        table=TableSpec(
            size=128 * 12,
            consistency=case.consistency,
            microbatches=3 if case.consistency == "bsp" else 1,
            optimizer=Optimizer(name="sgd", learning_rate=1.0),
            min_slice_bytes=MIN_SLICE_BYTES,
        ),
        examples=128,
        epochs=100_000,
        batch_size=16,
        min_shards=3,
        min_workers=3,
    )

    def on(host: str) -> list[Member]:
        return [member for member in host_of if host_of[member] == host]

    pairs = {(one.name, other.name) for one, other in product(*map(on, case.link))}
    pairs |= {(other, one) for one, other in pairs if case.both_ways}

    def break_link() -> None:
        (fabric.silent if case.how == "drop" else fabric.refused).update(pairs)
        for link in list(fabric.links):
            if (link.client.process.name, link.server.process.name) in fabric.refused:
                link.sever()

    def newest_map() -> ClusterMap:
        maps = [member.peer.view.map for member in members if member.peer is not None]
        return max(maps, key=lambda cluster_map: cluster_map.revision)

    def scheduled() -> tuple[int, dict[str, int]]:
        """Return the steps and each worker's examples, which the driver may be unable to learn."""
        scheduler = newest_map().scheduler("run")
        peer = cluster.member(scheduler.name).peer if scheduler is not None else None
        hosted = peer.runs._hosted.get("run") if peer is not None else None
        if hosted is None or hosted.service is None:
            return 0, {}
        run = hosted.service.run
        return run.statistics.steps, {p.name: w.examples for p, w in run.workers.active.items()}

    async def advances(seconds: float) -> list[float]:
        """Return the times at which the run advanced during the next ``seconds``."""
        started = loop.time()
        steps = scheduled()[0]
        times = []
        while loop.time() < started + seconds:
            await asyncio.sleep(SAMPLE_INTERVAL)
            if (now := scheduled()[0]) > steps:
                steps = now
                times.append(loop.time() - started)
        return times

    async def run() -> Outcome:
        cluster.host.start()
        await cluster.host.running()
        for member in sorted(cluster.members, key=lambda one: host_of[one] != case.leader):
            member.start()  # the first candidate becomes the leader
            await member.running()
        driver = SimulatedRun(await client.running(), spec, directory, 15.0)
        training = loop.create_task(driver.run(), context=client.process.context.copy())
        async with asyncio.timeout(RECOVERY_TIMEOUT):
            while scheduled()[0] < 8:
                await asyncio.sleep(SAMPLE_INTERVAL)
        break_link()
        times = [0.0, *await advances(broken_for), broken_for]
        broken = newest_map()
        before = scheduled()
        assert not training.done(), training.exception()
        assert driver.state is not None
        assert before[0] - driver.state["steps"] < 20, "the driver has lost touch with its run"
        fabric.refused.clear()
        for pair in sorted(pairs):
            fabric.heal(pair)
        times += [broken_for + time for time in await advances(repaired_for)]
        working = {name for name, count in scheduled()[1].items() if count > before[1].get(name, 0)}
        times.append(broken_for + repaired_for)
        stalls = [(start, end) for start, end in pairwise(times) if end - start > MAX_STEP_SECONDS]
        assert not loop.violations
        return Outcome(stalls, driver.attempt, broken, newest_map(), working)

    try:
        return loop.run_until_complete(run())
    finally:
        unwind(loop)
        loop.close()

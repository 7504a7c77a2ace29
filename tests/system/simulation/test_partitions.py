"""Partial network partitions: leadership moves, and training continues."""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.election import Election
from paramserver.errors import Unavailable
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun

BOTH = (True, True)
SHARD = (True, False)
WORKER = (False, True)
RECOVERY_TIMEOUT = 10.0


class Outcome(NamedTuple):
    """The step count at two times after the partition, the attempts, and the leader's host."""

    before: int
    after: int
    attempts: int
    leader: str


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def run_partitioned(
    directory: Path,
    machines: Sequence[tuple[str, tuple[bool, bool]]],
    cuts: Iterable[tuple[int, int]],
    *,
    replicas: int,
) -> Outcome:
    """Partition members of a training cluster; all of them can still reach the coordinator."""
    loop = SimulatedLoop(1)
    random.seed(1)
    fabric = Fabric(loop, Trace())
    roles = [role for _, role in machines]
    spec = TableRunSpec(
        name="r",
        min_in_use=1024,
        table=TableSpec(size=64 * 128, min_slice_bytes=MIN_SLICE_BYTES),
        examples=64,
        epochs=100_000,
        batch_size=8,
        recovery_timeout=RECOVERY_TIMEOUT,
        min_shards=sum(shard for shard, _ in roles),
        min_workers=sum(worker for _, worker in roles),
    )
    cluster = Cluster(
        fabric,
        roles,
        timeout=10.0,
        recovery_timeout=RECOVERY_TIMEOUT,
        work=1.0,
        replicas=replicas,
        hosts=[host for host, _ in machines],
    )

    async def run() -> Outcome:
        cluster.host.start()
        driver = SimulatedRun(await cluster.host.running(), spec, directory, 1000.0)
        for member in cluster.members:  # the first member becomes the leader
            member.start()
            await member.running()
        context = cluster.host.process.context.copy()
        training = loop.create_task(driver.run(), context=context)
        while driver.state is None or not driver.state["steps"]:
            await asyncio.sleep(0.1)
        fabric.silent |= {(f"peer-{a}", f"peer-{b}") for a, b in cuts}
        fabric.silent |= {(f"peer-{b}", f"peer-{a}") for a, b in cuts}
        await asyncio.sleep(RECOVERY_TIMEOUT)
        before = driver.state["steps"]
        await asyncio.sleep(2 * RECOVERY_TIMEOUT)
        leader = cluster.leader()
        assert leader is not None
        address = json.loads(cluster.tree.get(leader[0])[0])["address"]
        assert not training.done()
        state = driver.state
        return Outcome(before, state["steps"], driver.attempt, address.partition(":")[0])

    try:
        return loop.run_until_complete(run())
    finally:
        unwind(loop)
        loop.close()


def test_leadership_leaves_a_partitioned_host(tmp_path: Path) -> None:
    machines = [("a", BOTH), ("a", WORKER), ("b", BOTH), ("c", BOTH), ("d", BOTH)]
    cuts = [(one, other) for one in (0, 1) for other in (2, 3, 4)]
    outcome = run_partitioned(tmp_path, machines, cuts, replicas=2)
    assert outcome.leader != "a"
    assert (outcome.attempts, outcome.after > outcome.before) == (1, True)


def test_run_survives_if_only_the_leader_cannot_reach_the_shard(tmp_path: Path) -> None:
    machines = [("a", WORKER), ("b", SHARD), ("c", WORKER)]
    outcome = run_partitioned(tmp_path, machines, [(0, 1)], replicas=1)
    assert outcome.leader != "a"
    assert (outcome.attempts, outcome.after > outcome.before) == (1, True)


def test_leader_retries_stepping_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step_down = Election.step_down
    failed = list[str]()

    async def fail_once(election: Election) -> bool:
        if not failed:
            failed.append("once")
            raise Unavailable("the coordinator did not respond")
        return await step_down(election)

    monkeypatch.setattr(Election, "step_down", fail_once)
    outcome = run_partitioned(
        tmp_path, [("a", WORKER), ("b", SHARD), ("c", WORKER)], [(0, 1)], replicas=1
    )
    assert failed
    assert (outcome.attempts, outcome.after > outcome.before) == (1, True)


def test_run_restarts_if_no_peer_reaches_a_shard(tmp_path: Path) -> None:
    machines = [("a", WORKER), ("b", SHARD), ("c", SHARD)]
    outcome = run_partitioned(tmp_path, machines, [(2, 0), (2, 1)], replicas=1)
    assert outcome.attempts == 2

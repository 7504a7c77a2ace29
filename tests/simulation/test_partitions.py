"""Networks that break in microbatch: who leads then, and whether the run goes on."""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from paramserver.coordination.election import Election
from paramserver.errors import Unavailable
from paramserver.spec.run import RunSpec
from paramserver.spec.table import TableSpec
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.driving import SimulatedRun
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.world import unwind

BOTH, SHARD, WORKER = (True, True), (True, False), (False, True)
RECOVERY_TIMEOUT = 10.0


class Outcome(NamedTuple):
    """What became of a run: steps before and after, its attempts, and the machine that leads."""

    before: int
    after: int
    attempts: int
    leader: str


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def play(
    folder: Path,
    machines: Sequence[tuple[str, tuple[bool, bool]]],
    cuts: Iterable[tuple[int, int]],
    *,
    replicas: int,
) -> Outcome:
    """Cut the network between members of a cluster that trains; the coordinator reaches them all."""
    loop = SimulatedLoop(1)
    random.seed(1)
    fabric = Fabric(loop, Trace())
    roles = [role for _, role in machines]
    spec = RunSpec(
        name="r",
        table=TableSpec(size=64 * 128),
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
        driver = SimulatedRun(await cluster.host.running(), spec, folder, 1000.0)
        for member in cluster.members:  # the first one leads
            member.start()
            await member.running()
        context = cluster.host.process.context.copy()
        driving = loop.create_task(driver.run(), context=context)
        while driver.state is None or not driver.state["steps"]:
            await asyncio.sleep(0.1)
        fabric.silent |= {(f"peer-{a}", f"peer-{b}") for a, b in cuts}
        fabric.silent |= {(f"peer-{b}", f"peer-{a}") for a, b in cuts}
        await asyncio.sleep(RECOVERY_TIMEOUT)
        before = driver.state["steps"]
        await asyncio.sleep(2 * RECOVERY_TIMEOUT)
        leading = cluster.leading()
        assert leading is not None
        address = json.loads(cluster.tree.get(leading[0])[0])["address"]
        assert not driving.done()
        state = driver.state
        return Outcome(before, state["steps"], driver.attempt, address.partition(":")[0])

    try:
        return loop.run_until_complete(run())
    finally:
        unwind(loop)
        loop.close()


def test_a_machine_that_is_cut_off_gives_the_lead_away_whatever_runs_there(tmp_path: Path) -> None:
    machines = [("a", BOTH), ("a", WORKER), ("b", BOTH), ("c", BOTH), ("d", BOTH)]
    cuts = [(one, other) for one in (0, 1) for other in (2, 3, 4)]
    found = play(tmp_path, machines, cuts, replicas=2)
    assert found.leader != "a"
    assert (found.attempts, found.after > found.before) == (1, True)


def test_a_leader_that_alone_cannot_reach_the_only_shard_ends_no_run(tmp_path: Path) -> None:
    machines = [("a", WORKER), ("b", SHARD), ("c", WORKER)]
    found = play(tmp_path, machines, [(0, 1)], replicas=1)
    assert found.leader != "a"
    assert (found.attempts, found.after > found.before) == (1, True)


def test_a_leader_tries_again_to_give_the_lead_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step_down, failed = Election.step_down, list[str]()

    async def fail_once(election: Election) -> bool:
        if not failed:
            failed.append("once")
            raise Unavailable("the coordinator did not answer")
        return await step_down(election)

    monkeypatch.setattr(Election, "step_down", fail_once)
    found = play(tmp_path, [("a", WORKER), ("b", SHARD), ("c", WORKER)], [(0, 1)], replicas=1)
    assert failed
    assert (found.attempts, found.after > found.before) == (1, True)


def test_a_run_does_not_wait_for_ever_for_a_shard_that_nobody_reaches(tmp_path: Path) -> None:
    machines = [("a", WORKER), ("b", SHARD), ("c", SHARD)]
    found = play(tmp_path, machines, [(2, 0), (2, 1)], replicas=1)
    assert found.attempts == 2

"""Real peers on shaped links find the hosts that they are faster without, and use them again."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path

import pytest

from tests.harness.simulation.lab import BOTH, MBIT, Lab, endless, simulate

HOSTS = 4


async def step_seconds(lab: Lab) -> float:
    statistics = lab.run.statistics
    steps = statistics.steps
    began = statistics.last_step_at
    await asyncio.sleep(8.0)
    return (statistics.last_step_at - began) / (statistics.steps - steps)


@pytest.mark.long
@pytest.mark.parametrize("slow", [[1, 3], [0, 2]], ids=["not the leader", "also the leader"])
def test_run_does_without_slow_links_until_they_recover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: list[int]
) -> None:
    monkeypatch.setattr("tests.harness.simulation.network.MAX_LATENCY", 0.0005)
    monkeypatch.setattr("tests.harness.simulation.arithmetic.MAX_PAUSE", 0.0)

    async def scenario(lab: Lab) -> None:
        links = [lab.connect((0.0, 1000 * MBIT), index) for index in range(HOSTS)]
        await lab.start()
        for member in lab.members:
            member.process.work = 0.4
            member.process.min_work = 0.38
        spec = endless("bsp")
        table = spec.table.model_copy(update={"microbatches": HOSTS})
        changes = {"table": table, "min_shards": HOSTS, "min_in_use": 1}
        await lab.train(spec.model_copy(update=changes), tmp_path)
        await asyncio.sleep(15.0)
        healthy = await step_seconds(lab)
        for mbit, spares in ((10, len(slow)), (1000, 0)):
            for index in slow:
                links[index].rate = mbit * MBIT
            await asyncio.sleep(40.0)
            assert lab.run.workers.spares.keys() >= {f"peer-{index}" for index in slow[:spares]}
            most = math.ceil(HOSTS / (HOSTS - spares))
            assert await step_seconds(lab) < healthy * most / 0.9
        assert [one["kind"] for one in lab.run.journal.notices].count("spares") == 2

    simulate([BOTH] * HOSTS, scenario)

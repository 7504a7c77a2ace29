"""The scheduler knows each host's own link, although every step waits for the slowest."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from paramserver.scheduler.machine.run import BaseRun
from paramserver.shard.messages import PushSums
from tests.harness.simulation.lab import BOTH, MBIT, WORKER, Lab, endless, simulate
from tests.harness.simulation.network import Uplink


@pytest.fixture(autouse=True)
def _steady_latency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.harness.simulation.network.MAX_LATENCY", 0.0005)


async def start(lab: Lab, mbit: list[int], directory: Path, **table_keys: object) -> list[Uplink]:
    links = [lab.connect((0.0, rate * MBIT), index) for index, rate in enumerate(mbit)]
    await lab.start()
    for member in lab.members:
        member.process.work = 0.2
        member.process.min_work = 0.19
    shards = sum(member.shard for member in lab.members)
    spec = endless("bsp")
    table = spec.table.model_copy(update={"microbatches": len(mbit), **table_keys})
    await lab.train(spec.model_copy(update={"table": table, "min_shards": shards}), directory)
    await asyncio.sleep(10.0)
    return links


def assert_rates(run: BaseRun, mbit: list[int]) -> None:
    measured = [1 / link.byte / MBIT for _, link in sorted(run.workers.links.items())]
    for found, real in zip(measured, mbit, strict=True):
        assert real / 1.5 < found < real * 1.5, measured


@pytest.mark.parametrize(
    "mbit", [pytest.param([50, 1000, 1000, 1000], marks=pytest.mark.long), [1000, 50, 20, 1000]]
)
def test_links_that_slow_down_and_recover_are_noticed(tmp_path: Path, mbit: list[int]) -> None:
    async def scenario(lab: Lab) -> None:
        links = await start(lab, [1000] * 4, tmp_path)
        assert_rates(lab.run, [1000] * 4)
        for rates, seconds in ((mbit, 15.0), ([1000] * 4, 15.0)):
            for link, rate in zip(links, rates, strict=True):
                link.rate = rate * MBIT
            await asyncio.sleep(seconds)
            assert_rates(lab.run, rates)

    simulate([BOTH] * 4, scenario)


@pytest.mark.parametrize(("mbit", "is_shared"), [(20, False), (1000, True)])
def test_slices_share_a_request_only_on_fast_links(
    tmp_path: Path, mbit: int, is_shared: bool
) -> None:
    async def scenario(lab: Lab) -> None:
        await start(lab, [mbit] * 3, tmp_path, min_slice_bytes=None, slice_multiple=12)
        requests: list[object] = []
        lab.fabric.request_hooks.append(requests.append)
        await asyncio.sleep(3.0)
        most = max(len(one.slices) for one in requests if isinstance(one, PushSums))
        assert (most > 1) == is_shared

    simulate([BOTH] * 3, scenario)


@pytest.mark.parametrize("hosts", [2, pytest.param(4, marks=pytest.mark.long)])
def test_busy_equal_links_are_measured_cheaply(tmp_path: Path, hosts: int) -> None:
    async def scenario(lab: Lab) -> None:
        await start(lab, [20] * hosts, tmp_path)
        await asyncio.sleep(10.0)
        traffic = lab.fabric.traffic
        traffic.clear()
        await asyncio.sleep(60.0)
        assert_rates(lab.run, [20] * hosts)
        assert traffic["BytesRequest"].bytes < 0.01 * sum(one.bytes for one in traffic.values())

    simulate([BOTH] * hosts, scenario)


def test_the_recovery_of_a_spare_that_nobody_can_connect_to_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.scheduler.machine.table.review.review_spares", Mock())

    async def scenario(lab: Lab) -> None:
        lab.fabric.refused.add(("peer-0", "peer-1"))
        links = await start(lab, [1000, 50], tmp_path)
        lab.run.set_spares({"peer-1": "its link is slow"}, lab.run.time)
        await asyncio.sleep(10.0)
        assert_rates(lab.run, [50, 50])
        links[1].rate = 1000 * MBIT
        await asyncio.sleep(30.0)
        assert_rates(lab.run, [1000, 1000])

    simulate([BOTH, WORKER], scenario)

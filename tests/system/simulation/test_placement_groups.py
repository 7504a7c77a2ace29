"""A shard behind a slow link is named, and a placement group keeps slices off it. Time is virtual."""

from __future__ import annotations

import asyncio
import logging
from itertools import product
from pathlib import Path

import pytest

from paramserver.config.spec.table import Consistency
from tests.harness.simulation.invariants import InvariantChecker, check_final_state
from tests.harness.simulation.lab import (
    BOTH,
    ETHERNET,
    REMOTE,
    RUN,
    SHARD,
    SLOW,
    TABLE,
    WIFI,
    WORKER,
    Lab,
    Roles,
    endless,
    simulate,
)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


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

"""Tests of ``bench paced`` and ``paced-scripts``: the search, runs of any length, and the rows."""

import asyncio
import json
import math
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import NotReady
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.results import Row
from scripts.benchmarks.suites.jobs import set_options
from scripts.benchmarks.suites.paced.pacing import sitecustomize
from scripts.benchmarks.suites.paced.rows import mean_row, time_row
from scripts.benchmarks.suites.paced.scenarios import paced_hosts
from scripts.benchmarks.suites.paced.search import Outcome, time_to_quality
from scripts.benchmarks.suites.paced.sides import Side
from scripts.benchmarks.suites.paced.slowing import Slowdown, load_awake
from scripts.benchmarks.suites.paced.tuning import neighbors
from scripts.benchmarks.suites.paced.workloads import LENET, MNIST, TRANSFORMER, Goal, Workload

GOAL = Goal(parameters=1, quality=0.0972, needed_steps=704, pace=0.01)


async def power_law(index: int) -> Outcome:
    seconds = 10 * 2 ** (index / 2)
    return Outcome(seconds, 1 / seconds)


@pytest.mark.parametrize("first", [-1, 2, 5])
async def test_search_finds_the_same_time_from_either_side(first: int) -> None:
    assert await time_to_quality(power_law, 1 / 25, first) == pytest.approx(25)


async def test_search_is_bounded() -> None:
    assert await time_to_quality(power_law, 1 / 41, 0) == math.inf
    with pytest.raises(NotReady, match="shortest run"):
        await time_to_quality(power_law, 1.0, 0)


async def test_search_gives_up_once_it_cannot_beat_its_limit() -> None:
    assert await time_to_quality(power_law, 1 / 25, 0, limit=20) == math.inf
    assert await time_to_quality(power_law, 1 / 25, 0, limit=26) == pytest.approx(25)


async def test_time_is_not_interpolated_from_a_run_that_diverged() -> None:
    async def train(index: int) -> Outcome:
        return await power_law(index) if index > 1 else Outcome(1.0, math.inf)

    assert await time_to_quality(train, 1 / 15, 0) == pytest.approx(20)


@pytest.mark.parametrize("workload", [MNIST, LENET, TRANSFORMER])
def test_schedule_is_the_recipes_own_stretched_and_scaled(workload: Workload) -> None:
    original = load_recipe(workload.recipe).config.train.build_optimizer()
    sets = set_options(workload.job(2 * workload.steps, seed=1).overrides)
    stretched = load_recipe(workload.recipe, sets=sets).config.train.build_optimizer()
    for step in range(110, workload.steps, 70):
        expected = workload.rate_factor * original.rate_at(step)
        assert stretched.rate_at(2 * step) == pytest.approx(expected, rel=0.02)


def test_tuning_tries_the_same_factors_from_any_start() -> None:
    assert neighbors(4) == [2, 2.83, 5.66, 8]
    assert neighbors(5.66) == [2.83, 4, 8, 11.31]


class LateClock:
    """Stands in for the module `time`, with sleeps that end a millisecond late."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds + 0.001


@pytest.mark.parametrize(("stall", "seconds"), [(0.0, 4.001), (1.02, 4.962)])
def test_pace_charges_each_step_and_makes_up_for_at_most_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, stall: float, seconds: float
) -> None:
    clock = LateClock()
    monkeypatch.setattr(sitecustomize, "time", clock)
    with (tmp_path / "log").open("ab") as log:
        pace = sitecustomize.Pace(step_seconds=0.005, example_seconds=0.0005, log=log.fileno())
        for call in range(100):
            start = clock.now
            clock.now += stall if call == 0 else 0.0
            pace.finish(start, steps=2, examples=20, slowdown=2.0)
    assert clock.now == pytest.approx(seconds)


def test_epochs_are_shorter_than_the_data_only_if_the_run_is() -> None:
    assert [MNIST.epochs(steps) for steps in (100, 704, 1407)] == [
        (1, 12_800),
        (1, 90_112),
        (3, 60_032),
    ]


@pytest.mark.parametrize("count", [4, 8])
def test_link_sends_the_model_in_r_steps(count: int) -> None:
    hosts = paced_hosts(MNIST, (1.0,) * count, r=10).slowed(1.5)
    assert hosts.pace == pytest.approx(1.5 * MNIST.pace * (count / 4) ** 2)
    assert 32 * MNIST.parameters / hosts.rate == pytest.approx(10 * hosts.pace)


def new_side(first: int = 0) -> Side:
    """Return a side whose first seed needs 1,000 steps of 10 ms for the quality of `GOAL`."""

    async def train(steps: int, seed: int) -> Record:
        return {"seconds": steps / 100, "loss": GOAL.quality * seed * 1000 / steps}

    return Side(train, GOAL, first, quick=False)


def row_of_times(ours: list[float], other: list[float]) -> Row:
    sides = new_side(), new_side()
    for side, times in zip(sides, (ours, other), strict=True):
        side.times = times
    return time_row("paced", "case", *sides)


async def test_each_seed_has_its_own_time() -> None:
    side = new_side(first=1)
    for seed in 1, 2:
        await side.search(seed)
    assert side.times == pytest.approx([10, 20])


@pytest.mark.parametrize(("demand", "needed"), [(0.5, 1.0), (0.9, 1.3), (3.0, 4.1)])
async def test_hosts_are_slowed_until_the_cores_have_room(demand: float, needed: float) -> None:
    async def train(factor: float, steps: int, seed: int) -> dict[str, float]:
        return {"cpu": min(demand / factor, 1.0), "seconds": 0.1 * factor * steps}

    slowdown = Slowdown(train)
    assert (await slowdown.train(2000, seed=1))["seconds"] == pytest.approx(200)
    assert slowdown.factor == needed


async def test_any_run_that_keeps_the_cores_busy_is_repeated_at_a_slower_pace() -> None:
    runs = []

    async def train(factor: float, steps: int, seed: int) -> dict[str, float]:
        runs.append((factor, steps))
        return {"cpu": (1.17 if steps == 2828 else 0.9) / factor, "seconds": 0.1 * factor * steps}

    slowdown = Slowdown(train)
    records = [await slowdown.train(steps, seed=1) for steps in (2000, 2828)]
    assert [record["seconds"] for record in records] == pytest.approx([200, 282.8])
    assert [run for run in runs if run[1] > 240] == [(1.3, 2000), (1.3, 2828), (1.7, 2828)]


async def test_cores_stay_awake_at_the_lowest_priority_and_only_meanwhile() -> None:
    def spinners() -> list[psutil.Process]:
        children = psutil.Process().children()
        return [one for one in children if os.sched_getscheduler(one.pid) == os.SCHED_IDLE]

    async def until_spinning() -> None:
        async with asyncio.timeout(30):
            while len(spinners()) < len(cores):
                await asyncio.sleep(0.01)
        assert sorted(one.cpu_affinity() for one in spinners()) == [[core] for core in cores]

    cores = sorted(os.sched_getaffinity(0))[:2]
    assert await load_awake(until_spinning(), cores) < 1
    assert not spinners()

    async def kill_one() -> None:
        await until_spinning()
        (victim := spinners()[0]).kill()
        async with asyncio.timeout(30):
            while victim.is_running():
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)  # the loop has reaped it, and now records its exit code

    with pytest.raises(NotReady, match="keep its core awake"):
        await load_awake(kill_one(), cores)


def test_side_that_never_reaches_the_quality_has_the_ratio_zero() -> None:
    mostly = row_of_times([10, math.inf, 20], [30, 30, 30])
    never = row_of_times([10, math.inf, math.inf], [30, 30, 30])
    assert (mostly.ratio, never.ratio, mean_row([mostly, never], "mean", 1).ratio) == (1.5, 0, 0)
    json.dumps(never.dump(), allow_nan=False)
    mean = mean_row([mostly, row_of_times([5, 5, 5], [30, 30, 30])], "mean", 1)
    assert (mean.ours, mean.other, mean.ratio) == pytest.approx((10, 30, 3))


def test_baseline_with_one_seed_is_compared_with_each_of_ours() -> None:
    assert row_of_times([10, 15, 20], [30]).ratios == (3, 2, 1.5)


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.usefixtures("_namespaces", "no_orphans")
@pytest.mark.parametrize(("case", "limit"), [("4-hosts", 4), ("fixed-fifth", 2.5)])
def test_paced_hosts_are_no_faster_than_their_pace(case: str, limit: float) -> None:
    options = "--quick", "--json", "--device=numpy", f"--case={case}/r1/mnist"
    command = [sys.executable, "-m", "scripts.benchmarks", "paced", *options]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    row = json.loads(result.stdout.splitlines()[0])
    assert 0 < row["ratio"] <= limit
    assert "overran their pace" in result.stderr


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.usefixtures("_namespaces", "no_orphans")
def test_paced_scripts_are_no_faster_than_their_pace(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    text = tmp_path / "tinyshakespeare" / "input.txt"
    text.parent.mkdir()
    text.write_text("to be, or not to be\n" * 100)
    monkeypatch.setenv("PARAMSERVER_DATA", str(tmp_path))
    options = "--quick", "--json", "--device=numpy", "--case=*4-hosts/r1/transformer"
    command = [sys.executable, "-m", "scripts.benchmarks", "paced-scripts", *options]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    alone, ddp, _ = map(json.loads, result.stdout.splitlines())
    assert 0 < alone["ratio"] <= 4
    assert ddp["other"] >= alone["other"] / 4
    assert "overran their pace" in result.stderr

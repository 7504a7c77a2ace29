"""BSP workers get work in proportion to their speed, in virtual time, with the real protocol."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.scheduler.dispatch.step import COLD_STEPS
from paramserver.scheduler.machine.review import MIN_REVIEWS
from paramserver.scheduler.run_document import RunDocument
from paramserver.worker.compute_thread import ComputeThread
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import WouldBlock
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import SHARD, SIZE, WORKER, simulate_run

BATCH_SIZE = 32
FAST = 0.04
"""Seconds per example on a fast worker."""


class Experiment:
    """A run whose workers' speeds can be changed, and whose throughput can be measured."""

    def __init__(self, cluster: Cluster, driver: SimulatedRun, seconds: dict[str, float]) -> None:
        self.cluster = cluster
        self.driver = driver
        self.seconds = seconds

    @property
    def state(self) -> RunDocument:
        assert self.driver.state is not None
        return self.driver.state

    async def after_steps(self, count: int) -> float:
        """Wait for ``count`` more steps, and return the time."""
        while self.driver.state is None:
            await asyncio.sleep(0.05)
        target = self.state["steps"] + count
        async with asyncio.timeout(20 * count):
            while self.state["steps"] < target:
                await asyncio.sleep(0.05)
        return asyncio.get_running_loop().time()

    async def speedup(self) -> float:
        """Return the steady throughput, in multiples of one fast worker's."""
        started = await self.after_steps(6)
        first = self.state["steps"]
        seconds = await self.after_steps(20) - started
        return (self.state["steps"] - first) * BATCH_SIZE * FAST / seconds

    def add_worker(self, seconds: float) -> Member:
        member = Member(self.cluster, f"peer-{len(self.cluster.members)}", shard=False, worker=True)
        self.seconds[member.name] = seconds
        self.cluster.members.append(member)
        member.start()
        return member

    def notices(self, kind: str = "microbatches") -> list[str]:
        return [e["message"] for e in self.state["events"] if e["kind"] == kind]


Observe = Callable[[Experiment], Awaitable[None]]
Train = Callable[..., None]


@pytest.fixture
def train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Train:
    """Train on workers with the given slowdowns, then check that every example counted once."""
    caplog.set_level(logging.CRITICAL)

    def run(observe: Observe, *slowdowns: float, microbatches: int, **spec: Any) -> None:
        seconds = {f"peer-{i + 1}": FAST * factor for i, factor in enumerate(slowdowns)}

        async def take_time(_: object, function: Callable[..., Any], *args: Any) -> Any:
            while True:
                try:
                    result = function(*args)
                    loop = asyncio.get_running_loop()
                    break
                except WouldBlock as blocked:
                    await asyncio.wait([blocked.future])
            await asyncio.sleep(getattr(result, "examples", 0) * seconds[loop.running().name])
            return result

        async def watch(
            cluster: Cluster, driver: SimulatedRun, training: asyncio.Task[RunOutcome]
        ) -> RunOutcome:
            await observe(Experiment(cluster, driver, seconds))
            seconds.update(dict.fromkeys(seconds, 0.0))  # virtual time costs heartbeats
            return await training

        monkeypatch.setattr(ComputeThread, "run", take_time)
        optimizer = Optimizer(learning_rate=1.0)
        table = TableSpec(
            size=SIZE, consistency="bsp", microbatches=microbatches, optimizer=optimizer
        )
        machines = [SHARD] + [WORKER] * len(slowdowns)
        spec["work"] = 0.001  # `take_time` accounts for the whole duration of a microbatch
        outcome = simulate_run(
            tmp_path, watch, table, epochs=45, batch_size=BATCH_SIZE, machines=machines, **spec
        )
        check_final_state(outcome, fault_free=True)

    return run


@pytest.mark.parametrize(
    ("slowdowns", "microbatches", "expected"),
    [
        pytest.param((1,) * 8, 8, 8.0, marks=pytest.mark.long),
        ((1, 1, 5), 32, 32 / 15),
        pytest.param((1, 5), 2, 1.0, marks=pytest.mark.long),
        ((5, 1, 1), 2, 2.0),
    ],
    ids=["equal", "proportional", "slow worker is left out", "the fastest are chosen"],
)
def test_throughput_is_the_best_that_the_microbatches_allow(
    train: Train, slowdowns: tuple[float, ...], microbatches: int, expected: float
) -> None:
    async def observe(run: Experiment) -> None:
        assert await run.speedup() == pytest.approx(expected, rel=0.05)

    train(observe, *slowdowns, microbatches=microbatches)


def test_worker_that_slows_down_is_left_out_until_it_recovers(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(3)
        run.seconds["peer-2"] = 10 * FAST
        assert await run.speedup() == pytest.approx(1.0, rel=0.05)
        run.seconds["peer-2"] = FAST
        await run.after_steps(25)
        assert await run.speedup() == pytest.approx(2.0, rel=0.05)

    train(observe, 1, 1, microbatches=2)


def test_hung_device_delays_one_step_by_less_than_two(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(5)
        run.seconds["peer-2"] = 1e6
        await run.after_steps(5)
        assert run.state["longest_pause"] < 3 * BATCH_SIZE * FAST

    train(observe, 1, 1, microbatches=2)


def test_device_that_hangs_while_releasing_buffers_is_taken_over(
    train: Train, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def observe(run: Experiment) -> None:
        take_time = ComputeThread.run
        hung = []

        async def hang(thread: ComputeThread, function: Callable[..., Any], *args: Any) -> Any:
            name = asyncio.get_running_loop().running().name
            releases = getattr(function, "__name__", "") == "release_buffers"
            if releases and name != "peer-3" and not hung:
                hung.append(name)
                await asyncio.sleep(1e6)
            return await take_time(thread, function, *args)

        await run.after_steps(5)
        monkeypatch.setattr(ComputeThread, "run", hang)
        run.cluster.member("peer-3").crash(silently=True)  # the takeover interrupts the pushes
        await run.after_steps(8)
        assert hung

    train(observe, 1, 1, 1, microbatches=3)


def test_equal_workers_without_faults_push_nothing_twice(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(20)
        assert run.state["pushes"]["duplicate"] == 0

    train(observe, 1, 1, 1, microbatches=6)


def test_late_worker_gets_work_within_seconds(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(5)
        late = run.add_worker(FAST)
        await late.running()
        async with asyncio.timeout(5):
            while not run.state["workers"].get(late.name, {}).get("examples"):
                await asyncio.sleep(0.05)
        assert await run.speedup() == pytest.approx(32 / 11, rel=0.05)
        assert run.state["microbatches"] == 3
        assert ["a step has 3 microbatches" in notice for notice in run.notices()] == [True]

    train(observe, 1, 1, microbatches=2, elastic_microbatches=True)


@pytest.mark.parametrize(("slowdown", "elastic"), [(5, True), (1, False)])
def test_microbatches_stay_unless_they_may_grow_and_it_helps(
    train: Train, slowdown: float, elastic: bool
) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(5)
        run.add_worker(slowdown * FAST)
        assert await run.speedup() == pytest.approx(2.0, rel=0.05)
        assert run.state["microbatches"] == 2

    train(observe, 1, 1, microbatches=2, elastic_microbatches=elastic)


def test_replacement_of_a_dead_worker_adds_no_microbatch(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(5)
        run.cluster.member("peer-2").crash(silently=True)
        run.add_worker(FAST)
        assert await run.speedup() == pytest.approx(2.0, rel=0.05)
        assert run.state["microbatches"] == 2

    train(observe, 1, 1, microbatches=2, elastic_microbatches=True)


@pytest.mark.parametrize(("slowdowns", "expected"), [((1, 2), 32 / 22), ((1, 1, 5), 2.0)])
def test_elastic_run_adapts_its_microbatches_to_unequal_hosts(
    train: Train, slowdowns: tuple[float, ...], expected: float
) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(COLD_STEPS + MIN_REVIEWS)
        assert await run.speedup() == pytest.approx(expected, rel=0.05)
        assert (len(run.notices()), run.notices("hint")) == (1, [])

    train(observe, *slowdowns, microbatches=len(slowdowns), elastic_microbatches=True)


def test_run_names_the_setting_that_would_help_unequal_workers(train: Train) -> None:
    async def observe(run: Experiment) -> None:
        await run.after_steps(36)
        (hint,) = run.notices("hint")
        assert "--microbatches 3," in hint

    train(observe, 1, 2, microbatches=2)

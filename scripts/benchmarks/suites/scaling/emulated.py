"""Scaling with emulated devices: many workers, unequal workers, and workers that join late."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.base.identity import new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.base.wording import suppress_echo
from paramserver.cluster.map import ClusterMap
from paramserver.config.sections import PeerConfig
from paramserver.errors import NotReady
from paramserver.peer.peer import Peer
from paramserver.scheduler.run_document import RunDocument
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, new_run_name
from paramserver.training.result import Result
from scripts.benchmarks.harness.comparison import Budget, Contender, Pairing, compare_pairings
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.scaling.emulated_task import (
    UNIT_EXAMPLES,
    UNIT_SECONDS,
    WEIGHTS,
    EmulatedTask,
)
from scripts.benchmarks.suites.steady_run import Period, Periods

ROUNDS = 3
MODULE = "scaling.emulated_task"
SHARDS = 2
MANY = 16
QUICK_MANY = 2
SLOW = 0.2
PERIODS = Periods(warmup=Period(3.0, 2), window=Period(4.0, 2))
"""The warm-up lets the scheduler measure the speeds of its workers."""
LATE_PERIODS = Periods(PERIODS.warmup, window=Period(8.0, 2))
"""This window starts when a worker joins late, so it includes the cost of measuring that worker."""
LATE_BUDGET = 5.0
LATE_LIMIT = 20.0
"""Seconds that are reported for a late worker that is still idle after that long."""
TIMEOUT = 120.0
POLL_INTERVAL = 0.05
ONE_DAY = 86400


@dataclass(frozen=True)
class Scenario:
    """The workers and the batch of one run.

    Attributes:
        speeds: Speed of each worker that the run starts with.
        units: Batch size, in multiples of `UNIT_EXAMPLES`.
        microbatches: A fixed number of microbatches, or None for the default.
        late: Speed of a worker that joins after the warm-up, if any.
        weights: Number of float32 weights.
    """

    speeds: tuple[float, ...]
    units: int
    microbatches: int | None = None
    late: float | None = None
    weights: int = WEIGHTS


class Cluster(Children):
    """Shards, a driver's peer, and worker processes that join the cluster for one run at a time."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(MODULE, settings)
        self.workers: list[BenchProcess] = []
        self._address: str | None = None
        self._peer: Peer

    async def provide(self, workers: int) -> None:
        """Start the processes that are missing for a run with that many workers."""
        if self._address is None:
            for index, core in enumerate(self.settings.pair):
                await self.add_shard(f"shard-{index}", (core,))
            identity = new_identity("driver")
            self._peer = Peer(PeerConfig(), identity, b"", join=self._address, candidate=False)
            await self.enter_async_context(self._peer.running())
        for index in range(len(self.workers), workers):
            self.workers.append(
                await self.start("worker", worker=_name(index), address=self._address)
            )

    async def add_shard(self, name: str, cores: tuple[int, ...] | None = None) -> None:
        """Start another shard, and wait until it has joined."""
        shard = await self.start(
            "shard", cores=cores, replicas=SHARDS, join=self._address, peer=name
        )
        self._address = self._address or shard.address

    @property
    def map(self) -> ClusterMap:
        """The current cluster map."""
        return self._peer.view.map

    @asynccontextmanager
    async def training(
        self, scenario: Scenario, task: EmulatedTask | None = None
    ) -> AsyncIterator[Training]:
        """Train while the context is open; afterwards, `Training.step_starts` is complete.

        A ``task`` replaces the scenario's batch and weights.
        """
        batch_size = scenario.units * UNIT_EXAMPLES
        task = task or EmulatedTask(batch_size, scenario.microbatches, scenario.weights)
        plan = Plan(task, new_run_name("emulated"), ONE_DAY, keep_checkpoints=2)
        count = len(scenario.speeds)
        spec = plan.spec(workers=count, min_workers=count, min_shards=SHARDS)
        training = Training(self.workers)
        await asyncio.gather(*map(training.add_worker, scenario.speeds))
        with TemporaryDirectory(prefix="bench-") as output, suppress_echo():
            driver = Driver(plan, spec, self._peer, Path(output), training.update)
            training.driving = asyncio.create_task(driver.run(Result(plan.run, "emulated")))
            try:
                yield training
            finally:
                await cancel_and_wait(training.driving)
        await training.remove_workers()


class Training:
    """One run on a `Cluster`.

    Attributes:
        driving: The task of the run's driver.
        step_starts: When the first worker started on each step, by the monotonic clock.
    """

    def __init__(self, idle: Sequence[BenchProcess]) -> None:
        self._idle = idle
        self._joined = 0
        self._document: RunDocument | None = None
        self.driving: asyncio.Task[Result]
        self.step_starts: dict[int, float] = {}

    def update(self, document: RunDocument) -> None:
        """Receive the run's status from its driver."""
        self._document = document

    @property
    def steps(self) -> int:
        """Number of steps that the scheduler has closed."""
        return 0 if self._document is None else self._document["steps"]

    def has_trained(self, worker: str) -> bool:
        """Return True if the scheduler has counted examples of a worker."""
        workers = {} if self._document is None else self._document["workers"]
        return worker in workers and workers[worker]["examples"] > 0

    async def add_worker(self, speed: float) -> str:
        """Have an idle process join the cluster as a worker, and return its name."""
        index = self._joined
        self._joined = self._joined + 1
        await self._idle[index].request("joining", TIMEOUT, prepare={"speed": speed})
        return _name(index)

    async def remove_workers(self) -> None:
        """Have all workers leave the cluster, and collect their `step_starts`."""
        workers = self._idle[: self._joined]
        for starts in await asyncio.gather(*(worker.measure() for worker in workers)):
            for key, start in starts.items():
                self.step_starts[int(key)] = min(start, self.step_starts.get(int(key), start))

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition.

        Raises:
            NotReady: The run ended, or `TIMEOUT` expired.
        """
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            if self.driving.done():
                raise NotReady(f"the emulated run ended early: {self.driving.result().error}")
            if time.monotonic() > deadline:
                raise NotReady(f"the emulated run timed out after {TIMEOUT:g} s waiting for {what}")
            await asyncio.sleep(POLL_INTERVAL)

    async def warm_up(self, period: Period) -> None:
        """Wait until ``period`` has passed since the run began to train."""
        await self.until(
            lambda: self._document is not None and self._document["phase"] == "train", "its start"
        )
        await self.train_for(period)

    async def train_for(self, period: Period) -> None:
        """Wait until ``period`` has passed."""
        start = time.monotonic()
        steps = self.steps
        await self.until(
            lambda: period.covered_by(time.monotonic() - start, self.steps - steps), str(period)
        )


def seconds_per_step(step_starts: Mapping[int, float], first: int) -> float:
    """Return the mean duration of the steps from ``first`` on.

    A step ends when a worker starts the next one, which needs its result. Unlike the scheduler's
    count, these times are not delayed by the batching of reports.
    """
    last = max(step_starts)
    return (step_starts[last] - step_starts[first]) / (last - first)


class Throughput(Contender):
    """Trains a scenario once per round.

    Args:
        cluster: Where to train.
        scenario: What to train.
        factor: Multiplies the measured throughput, to extrapolate it to more workers.
    """

    description = "emulated devices"

    def __init__(self, cluster: Cluster, scenario: Scenario, factor: int = 1) -> None:
        self._cluster = cluster
        self._scenario = scenario
        self._factor = factor
        self._periods = (PERIODS if scenario.late is None else LATE_PERIODS).under(cluster.settings)

    async def prepare(self, case: Case) -> Prepared:
        """Start the processes."""
        await self._cluster.provide(len(self._scenario.speeds) + (self._scenario.late is not None))
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds per example after the warm-up."""
        scenario = self._scenario
        async with self._cluster.training(scenario) as training:
            await training.warm_up(self._periods.warmup)
            first = training.steps
            if scenario.late is not None:
                await training.add_worker(scenario.late)
            await training.train_for(self._periods.window)
        examples = scenario.units * UNIT_EXAMPLES * self._factor
        return {"seconds": seconds_per_step(training.step_starts, first) / examples}


class TimeToWork(Throughput):
    """Times how long a late worker takes to contribute to a step."""

    async def measure(self) -> dict[str, float]:
        """Return the seconds from joining until the scheduler has counted its first examples."""
        assert self._scenario.late is not None
        async with self._cluster.training(self._scenario) as training:
            await training.warm_up(self._periods.warmup)
            start = time.monotonic()
            name = await training.add_worker(self._scenario.late)
            await training.until(
                lambda: training.has_trained(name) or time.monotonic() - start > LATE_LIMIT, name
            )
            return {"seconds": min(time.monotonic() - start, LATE_LIMIT)}


def pairings(cluster: Cluster) -> list[list[Pairing]]:
    """Return the cases, in groups that share a baseline."""

    def rate(name: str, target: float) -> Case:
        return Case(f"emulated/{name}", "examples/s", 1.0, target=target)

    def train(*speeds: float, units: int, **options: Any) -> Throughput:
        return Throughput(cluster, Scenario(speeds, units, **options))

    many = QUICK_MANY if cluster.settings.quick else MANY
    linear = Throughput(cluster, Scenario((1,), 1), factor=many)
    unequal = (1, 1, SLOW)
    summed = Budget(UNIT_SECONDS / UNIT_EXAMPLES / sum(unequal))
    two = train(1, 1, units=2)
    late = Case("emulated/late-worker", "s", target=1.0)
    groups = [
        [Pairing(rate(f"{many}-workers", 0.85), train(*[1] * many, units=many), "linear", linear)],
        [
            Pairing(
                late,
                TimeToWork(cluster, Scenario((1, 1), 2, late=1)),
                "budget",
                Budget(LATE_BUDGET),
            )
        ],
        [Pairing(rate("unequal", 0.9), train(*unequal, units=32, microbatches=32), "sum", summed)],
        [Pairing(rate("slow-of-2", 0.95), train(1, SLOW, units=1), "absent", train(1, units=1))],
        [
            Pairing(rate("slow-of-3", 0.95), train(*unequal, units=2), "absent", two),
            Pairing(rate("slow-late", 0.95), train(1, 1, units=2, late=SLOW), "absent", two),
        ],
    ]
    return groups[:1] if cluster.settings.quick else groups


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the cases with emulated devices."""
    async with Cluster(settings) as cluster:
        groups = pairings(cluster)
        if any(reporter.selects(pairing.case) for group in groups for pairing in group):
            reporter.note(
                f"emulated: a device waits {UNIT_SECONDS:g} s per {UNIT_EXAMPLES} examples; 1 MB of "
                "weights; real processes and sockets"
            )
            reporter.note(f"unequal: speeds 1:1:{SLOW:g}, 32 microbatches; slow: speed {SLOW:g}")
            reporter.note(f"these runs are {PERIODS.under(settings)}")
        for group in groups:
            await compare_pairings(reporter, "scaling", group, settings.rounds_or(ROUNDS, quick=1))


def _name(index: int) -> str:
    return f"worker-{index}"

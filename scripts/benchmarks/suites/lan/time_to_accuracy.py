"""The time until `mnist` reaches a test accuracy with ASP, against one host, BSP and PyTorch DDP.

ASP and one host train until they reach it. BSP and DDP would take minutes, so their times are
projected: their updates do not depend on timing, so they need the same epochs in every scenario, and
only their speed is measured there. DDP's epochs are those of a run on a fast link. BSP's are those of
one host, whose updates differ only by rounding. A projection leaves out a run's slow first steps.
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from nodes.builtin.data.arrays.mnist import find_mnist
from nodes.builtin.recipe.loading import load_recipe
from scripts.benchmarks.harness.commands import Command
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.network import Link, Network, equal_links, open_network
from scripts.benchmarks.harness.pauses import pausing
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.ddp import ROUND_SECONDS, Ranks
from scripts.benchmarks.suites.jobs import QUICK_ROWS, ROWS, Job, image_keys, set_options
from scripts.benchmarks.suites.lan.throughput import (
    ASP,
    BSP,
    DDP,
    ONE_HOST,
    OURS,
    ROUNDS,
    TITLES,
    start_ranks,
)
from scripts.benchmarks.suites.network_cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.time_to_loss import crossing, time_row
from scripts.benchmarks.suites.steady_run import EPOCHS, Period, Periods, steady_state

ACCURACY = 0.97
MAX_EPOCHS = 6
"""Twice the recipe's epochs. Its schedule counts updates, so the limit does not change it."""
BUCKETS = (1, 25)
"""In MB. DDP sends this model in two buckets, or in one."""
MAX_RUN_SECONDS = 1.5
MAX_STALL_SECONDS = 0.5
"""Well below the failure timeout, so that the rows measure stalls instead of failovers."""
FAST = "1gbit"
SLOW = "100mbit"
STALLS = "stalls"
FASTEST = "10gbit"
"""The link of the run that finds the epochs of DDP; it has no rows."""
RATES = {FAST: 1e9, SLOW: 100e6, STALLS: 1e9, FASTEST: 10e9}
"""The bits per second of each scenario's links."""
WINDOW = Periods(warmup=Period(1.0, 3), window=Period(12.0, 8))
"""Measures the speed of a projected side; it has about a dozen stalls."""
NOTES = (
    f"accuracy: seconds of training until mnist has test accuracy {ACCURACY}; ours has consistency=asp",
    "  without startup and tests; interpolated between the tests, which follow each epoch",
    f"  a side has NEVER reached it after {MAX_EPOCHS} epochs; a round has one seed for all sides",
    f"  {STALLS}: the second host runs for up to {MAX_RUN_SECONDS} s and stops for up to "
    f"{MAX_STALL_SECONDS} s, in turn, by that seed",
    f"  BSP and DDP are projected: epochs × seconds per epoch, timed for {WINDOW.window.seconds:g} s",
    "  (once, or each round with stalls); BSP needs one host's epochs, and DDP those of its own run",
)

Schedule = Iterator[tuple[float, float]]
"""The stalls of a run, as for `pausing`."""
Curve = list[tuple[float, float]]
"""The training seconds and the test accuracy after each epoch."""


class Arrival(NamedTuple):
    """When a run reached the accuracy; both values are infinite if it never did."""

    epochs: float
    seconds: float


def arrival(curve: Curve, accuracy: float) -> Arrival:
    """Return when a curve first rises to ``accuracy``; that is never before its first point."""
    by_epoch = [(epoch, -value) for epoch, (_, value) in enumerate(curve, 1)]
    by_time = [(seconds, -value) for seconds, value in curve]
    return Arrival(crossing(by_epoch, -accuracy), crossing(by_time, -accuracy))


def stalls(seed: int) -> Schedule:
    """Yield a schedule that stops a host for a quarter of the time, on average."""
    source = random.Random(seed)
    while True:
        yield source.uniform(0, MAX_RUN_SECONDS), source.uniform(0, MAX_STALL_SECONDS)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected rows, ``accuracy/SCENARIO/SIDE``; they all share their rounds."""
    rows = [(scenario, side) for scenario in (FAST, SLOW, STALLS) for side in (ONE_HOST, BSP, DDP)]
    rows = [row for row in rows if reporter.selects(_case(*row))]
    if any(side == DDP for _, side in rows) and not is_installed("torch", reporter):
        rows = [(scenario, side) for scenario, side in rows if side != DDP]
    if not rows:
        return
    needed = [pair for row in rows for pair in _runs_of(*row)]
    async with (
        open_network(equal_links(2), settings.cores) as network,
        Children("lan", settings) as children,
    ):
        directory = Path(children.enter_context(TemporaryDirectory(prefix="bench-")))
        has_ddp = any(side == DDP for _, side in rows)
        ranks = await start_ranks(children, network) if has_ddp else []
        race = Race(settings, network, ranks, _job(settings, directory))
        rounds = await alternate(
            reporter,
            {"/".join(pair): partial(race.measure, *pair) for pair in needed},
            settings.rounds_or(ROUNDS, quick=1),
            lambda result: f"{result.seconds:.1f} s for {result.epochs:.2f} epochs",
        )
    for scenario, side in rows:
        _report(reporter, rounds, scenario, side)


def _case(scenario: str, side: str) -> Case:
    return Case(f"accuracy/{scenario}/{side}", "s")


def _runs_of(scenario: str, side: str) -> list[tuple[str, str]]:
    """Return the scenario and the side of each run that a row needs.

    Those are ours, the baseline's whole run, and for a projected baseline the run that is timed.
    """
    whole = (FASTEST, DDP) if side == DDP else (FAST, ONE_HOST)
    return [(scenario, OURS), whole, *([] if side == ONE_HOST else [(scenario, side)])]


def _job(settings: Settings, directory: Path) -> Job:
    """Return the recipe, with its test data as the validation data that follows each epoch."""
    keys = {"train.epochs": MAX_EPOCHS, "device.select": settings.device}
    if settings.quick:
        return Job("mnist", {**keys, **image_keys(directory, quick=True), "data.validation": 0.1})
    path = str(find_mnist(load_recipe("mnist").config.data).absolute())
    return Job("mnist", {**keys, "data.path": path, "data.validation_path": path})


def _report(
    reporter: Reporter, rounds: Mapping[str, Sequence[Arrival]], scenario: str, side: str
) -> None:
    """Add a row. Its ratio is 0 if we never arrive; if the baseline never does, there is no row."""
    ours, *others = (rounds["/".join(pair)] for pair in _runs_of(scenario, side))
    seconds = [result.seconds for result in others[0]]
    if side != ONE_HOST:
        seconds = [whole.epochs * epoch.seconds for whole, epoch in zip(*others, strict=True)]
    name = _case(scenario, side).name
    if math.isinf(statistics.median(seconds)):
        reporter.note(f"{name}: {TITLES[side]} NEVER reached the accuracy, so there is no ratio")
        return
    row = time_row(name, [result.seconds for result in ours], TITLES[side], seconds, None)
    reporter.add(replace(row, suite="lan"))


@dataclass
class Race:
    """Trains one job with each side, on the same two hosts.

    Attributes:
        settings: The command's options.
        network: The hosts, whose links each run shapes for itself.
        ranks: The processes of DDP, if it takes part.
        job: What every side trains.
    """

    settings: Settings
    network: Network
    ranks: Sequence[BenchProcess]
    job: Job
    _seeds: dict[tuple[str, str], int] = field(default_factory=dict, init=False)
    _epoch_seconds: dict[tuple[str, str], float] = field(default_factory=dict, init=False)

    @property
    def _accuracy(self) -> float:
        """The accuracy to reach; a smoke test ends with its first epoch."""
        return 0.0 if self.settings.quick else ACCURACY

    async def measure(self, scenario: str, side: str) -> Arrival:
        """Run a side's next round. For a projected side, return the seconds of one epoch."""
        seed = self._seeds[scenario, side] = self._seeds.get((scenario, side), 0) + 1
        job = self.job.with_keys({"seed": seed, **(ASP if side == OURS else {})})
        for host in self.network.hosts:
            await self.network.reshape(host, Link(RATES[scenario]))
        schedule = stalls(seed) if scenario == STALLS else iter(())
        if side in (OURS, ONE_HOST):
            async with self._training(job, side, schedule) as driver:
                await driver.until(lambda: self._is_over(_curve(driver)), "finish")
                return arrival(_curve(driver), self._accuracy)
        if scenario == FASTEST:
            return arrival(await self._train_ddp(job), self._accuracy)
        # Only with stalls does the speed depend on the seed.
        if scenario == STALLS or (scenario, side) not in self._epoch_seconds:
            examples = QUICK_ROWS if self.settings.quick else ROWS
            seconds = await self._seconds_per_example(job, side, schedule)
            self._epoch_seconds[scenario, side] = examples * seconds
        return Arrival(1.0, self._epoch_seconds[scenario, side])

    def _is_over(self, curve: Curve) -> bool:
        """Return True if a run has reached the accuracy, or has no epochs left."""
        return len(curve) >= MAX_EPOCHS or any(value >= self._accuracy for _, value in curve)

    @asynccontextmanager
    async def _training(self, job: Job, side: str, schedule: Schedule) -> AsyncIterator[Command]:
        """Start one of our runs, and yield its driver; the stalls begin with its training."""
        if side == ONE_HOST:
            async with self.network.hosts[0].running(*job.command("--peers=1")) as driver:
                yield driver
            return
        async with Cluster(self.network, [BOTH, BOTH], self.settings.device, {}) as cluster:
            await cluster.start()
            driver = await cluster.enter_async_context(cluster.training(job))
            await driver.until(
                lambda: any(e.get("phase") == "train" for e in driver.events), "train"
            )
            async with pausing(schedule, cluster.peers[1].process.pid):
                yield driver

    async def _prepare_ddp(self, job: Job, **params: object) -> Ranks:
        """Return the ranks after `TunedRank.prepare` with ``params``."""
        params |= {"recipe": job.recipe, "options": set_options(job.overrides)}
        ranks = Ranks(self.ranks)
        await ranks.prepare(Case("accuracy", "s", params=params))
        return ranks

    async def _train_ddp(self, job: Job) -> Curve:
        """Train with DDP until the run is over."""
        ranks = await self._prepare_ddp(job, by_epoch=True)
        curve: Curve = []
        while not self._is_over(curve):
            epoch = await ranks.measure()
            curve.append((epoch["seconds"], epoch["accuracy"]))
        return curve

    async def _seconds_per_example(self, job: Job, side: str, schedule: Schedule) -> float:
        """Time BSP or DDP for about `WINDOW`."""
        periods = WINDOW.under(self.settings)
        if side == BSP:
            # A test inside the window would count as training.
            keys = {k: v for k, v in job.overrides.items() if not k.startswith("data.validation")}
            endless = Job(job.recipe, {**keys, "train.epochs": EPOCHS})
            async with self._training(endless, side, schedule) as driver:
                return await steady_state(driver, periods)
        ranks = await self._prepare_ddp(job, buckets=BUCKETS)
        async with pausing(schedule, self.ranks[1].pid):
            count = math.ceil(periods.window.seconds / ROUND_SECONDS)
            return statistics.fmean([(await ranks.measure())["seconds"] for _ in range(count)])


def _curve(command: Command) -> Curve:
    """Return the curve of one of our runs so far."""
    events = command.events
    seconds = {e["epoch"]: e["seconds"] for e in events if e["kind"] == "epoch"}
    tests = (event for event in events if event["kind"] == "validation")
    return [(seconds[test["epoch"]], test["metrics"]["accuracy"]) for test in tests]

"""Benchmarks how much sooner several hosts reach a fixed quality than one host.

A paced host really computes, and then waits until a fixed time has passed for each example. So two
cores can stand in for several hosts with a device each, and the result includes both what asynchronous
workers learn and how long they wait.

scenarios   the cases and their targets
workloads   the models, their qualities, and their runs of any length
search      the time to a quality, from runs of several lengths
runs        one run on one host or on several
pacing      what slows a worker down to its pace
pytorch     the suite ``paced-scripts``, which measures the same for PyTorch scripts
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from paramserver.base.wording import pluralize
from paramserver.errors import NotReady
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row, describe, geomean
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.paced.runs import Trainer
from scripts.benchmarks.suites.paced.scenarios import (
    IN_MEAN,
    MEAN,
    MEAN_TARGET,
    SCENARIOS,
    Scenario,
)
from scripts.benchmarks.suites.paced.search import Outcome, grid_steps, time_to_quality
from scripts.benchmarks.suites.paced.workloads import Goal

NAME = "paced"
SEEDS = 3
QUICK_STEPS = 40
"""With ``--quick``, each side has one run of this length, whatever its quality."""


@dataclass
class Side:
    """The runs of one host, or of several, in one scenario.

    Attributes:
        train: Returns the record of a run, given its steps and its seed.
        first: The index of the length at which each search starts.
        times: The seconds to the quality, for each seed so far.
        records: All runs so far.
    """

    train: Callable[[int, int], Awaitable[Record]]
    first: int
    times: list[float] = field(default_factory=list)
    records: list[Record] = field(default_factory=list)

    async def search(
        self, workload: Goal, seed: int, *, quick: bool, limit: float = math.inf
    ) -> str:
        """Add the time to the quality for a seed, and return a description of its runs.

        ``limit`` is as for `time_to_quality`.
        """
        runs = []

        async def outcome(index: int) -> Outcome:
            steps = QUICK_STEPS if quick else grid_steps(workload.needed_steps, index)
            record = await self.train(steps, seed)
            self.records.append(record)
            value = record[workload.metric]
            loss = math.inf if value is None else value
            runs.append(f"{loss:.4f} in {steps:,} steps and {record['seconds']:.1f} s")
            return Outcome(record["seconds"], loss)

        if quick:
            seconds = (await outcome(self.first)).seconds
        else:
            seconds = await time_to_quality(outcome, workload.quality, self.first, limit)
        self.times.append(seconds)
        missed = "NEVER" if math.isinf(limit) else f"not within {limit:.1f} s"
        arrival = f"{seconds:.1f} s" if math.isfinite(seconds) else missed
        return f"{arrival} ({'; '.join(runs)})"


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases, and those that a selected mean needs."""
    journal = Journal(settings.reuse)
    has_mean = reporter.selects(Case(MEAN, "s"))
    rows = []
    for scenario in SCENARIOS:
        is_selected = reporter.selects(Case(scenario.name, "s"))
        is_in_mean = has_mean and scenario in IN_MEAN
        if not is_selected and not is_in_mean:
            continue
        row = await _compare(settings, reporter, journal, scenario)
        if is_selected:
            reporter.add(row)
        if is_in_mean:
            rows.append(row)
            if len(rows) == len(IN_MEAN):
                reporter.add(mean_row(rows))
    if reused := len(journal.reused):
        reporter.note(f"{pluralize(reused, 'run')} reused from {settings.reuse}")


async def _compare(
    settings: Settings, reporter: Reporter, journal: Journal, scenario: Scenario
) -> Row:
    """Search both sides' times for each seed, note how the runs went, and return the row."""
    workload = scenario.workload
    hosts = scenario.hosts
    pace = "real hosts" if hosts.pace is None else f"{1e3 * hosts.pace:g} ms per step"
    reporter.note(
        f"{scenario.name}: to a held-out {workload.metric} of {workload.quality:g}; "
        f"{pace}, {hosts.rate / 1e6:,.1f} Mbit/s"
    )
    seeds = settings.rounds_or(SEEDS, quick=1)
    async with Trainer(settings, journal, workload, hosts) as trainer:
        alone = Side(trainer.alone, 0)
        ours = Side(partial(trainer.together, scenario.keys), scenario.first)
        for seed in range(1, seeds + 1):
            reporter.show_progress(scenario.name, seed, seeds)
            for title, side in (("one host", alone), (f"{len(hosts.speeds)} hosts", ours)):
                found = await side.search(workload, seed, quick=settings.quick)
                reporter.note(f"  seed {seed}, {title}: {found}")
    _note_conditions(reporter, ours.records, workload.batch_size)
    return time_row(scenario.name, ours.times, alone.times, scenario.target)


def _note_conditions(reporter: Reporter, records: Sequence[Record], batch_size: int) -> None:
    """Note how the workers spent their time in these runs, and the advice that the runs printed."""
    computing = describe([record["computing"] for record in records], ".0%")
    lengths = [record["examples"] / batch_size / max(record["pushes"], 1) for record in records]
    reporter.note(
        f"  workers computed for {computing} of their time, "
        f"with {describe(lengths, '.1f')} minibatches per push"
    )
    note_load_and_advice(reporter, records)


def note_load_and_advice(reporter: Reporter, records: Sequence[Record]) -> None:
    """Note how busy the machine was in these runs, and the advice that they printed."""
    load = f"  the cores were {describe([record['cpu'] for record in records], '.0%')} busy"
    if overruns := [record["overrun"] for record in records if "overrun" in record]:
        load += f", and calls overran their pace by {describe(overruns, '.1%')}"
    reporter.note(load)
    for advice in dict.fromkeys(line for record in records for line in record["advice"]):
        reporter.note(f"  advice: {advice}")


def time_row(
    case: str,
    ours: Sequence[float],
    other: Sequence[float],
    target: float | None,
    against: str = "one host",
    suite: str = NAME,
) -> Row:
    """Compare the median seconds to the quality, which are infinite for a seed that never reached it.

    If our median is infinite, the ratio is 0.

    Raises:
        NotReady: The other side has not reached the quality with every seed.
    """
    if not all(map(math.isfinite, other)):
        raise NotReady(f"{case}: {against} never reached the quality: choose a higher loss")
    mine = statistics.median(ours)
    theirs = statistics.median(other)
    ratios = tuple(one / several for one, several in zip(other, ours, strict=True))
    shown = mine if math.isfinite(mine) else None
    return Row(suite, case, shown, theirs, against, "s", theirs / mine, ratios, target=target)


def mean_row(rows: Sequence[Row], case: str = MEAN, target: float = MEAN_TARGET) -> Row:
    """Return a row whose times and ratios are the geometric means of those of ``rows``."""

    def mean(times: Sequence[float | None]) -> float | None:
        known = [seconds for seconds in times if seconds is not None]
        return statistics.geometric_mean(known) if len(known) == len(times) else None

    ours = mean([row.ours for row in rows])
    other = mean([row.other for row in rows])
    return replace(
        geomean(rows), case=case, ours=ours, other=other, unit="s", extra={}, target=target
    )


SUITE = Suite(
    NAME,
    "the time until asynchronous training reaches a fixed quality, on several hosts vs. on one",
    (
        "ours has consistency=asp and otherwise its defaults, with two replicas and TLS",
        "compressed: ours has int8 at r1 and otherwise int4, and pushes deltas or uses DiLoCo",
        "a paced host computes, then waits for its pace; rN: a link sends the model in N steps",
        "a run has the recipe's schedule scaled to fit, but the same warm-up; only its end is tested",
        "seconds of training, interpolated between two lengths; each round has its own seed",
    ),
    run,
)

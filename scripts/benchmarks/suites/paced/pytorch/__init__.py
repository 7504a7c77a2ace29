"""Benchmarks how much sooner a PyTorch script with local steps reaches a quality on paced hosts.

The method is that of the suite ``paced``. The baselines are one host, and DDP at its best.

scenarios   the cases, their qualities and their targets; start here
runs        one run of our side
baselines   the runs of one host, and the search for DDP's best setting
pacer       what slows a training loop down to its pace

Only child processes import the modules that need PyTorch:

models      the models with their data
seeding     what creates them alike for all contenders
script      our side's training script
ranks       the baselines' training loops
"""

from __future__ import annotations

import statistics
from dataclasses import replace
from functools import partial

from paramserver.base.wording import pluralize
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row, describe
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.paced.pytorch.baselines import Baselines
from scripts.benchmarks.suites.paced.pytorch.runs import ScriptTrainer
from scripts.benchmarks.suites.paced.pytorch.scenarios import (
    MEANS,
    REAL_SIZE,
    SCENARIOS,
    SLOWEST_CASE,
    SLOWEST_TARGET,
    UNEQUAL,
    WITHOUT_EXCHANGE,
    WITHOUT_SLOWEST,
    Scenario,
)
from scripts.benchmarks.suites.paced.rows import mean_row, note_load_and_advice, time_row
from scripts.benchmarks.suites.paced.sides import QUICK_STEPS, Side, seeds_for
from scripts.benchmarks.suites.paced.slowing import Slowdown

NAME = "paced-scripts"


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases, and those that a selected mean needs."""
    if not is_installed("torch", reporter):
        return

    def selects(case: str) -> bool:
        return reporter.selects(Case(case, "s"))

    def add(row: Row) -> None:
        if selects(row.case):
            reporter.add(row)

    journal = Journal(settings.reuse)

    def needs(prefix: str, scenario: Scenario) -> bool:
        """Return True if a scenario's row is selected, or a mean of which it is a part."""
        cases = [case for case, (scenarios, _) in MEANS.items() if scenario in scenarios]
        return any(selects(prefix + case) for case in (scenario.name, *cases))

    rows = {}
    for scenario in SCENARIOS:
        compares_slowest = scenario == UNEQUAL and selects(SLOWEST_CASE)
        prefixes = [prefix for prefix in ("", "ddp/") if needs(prefix, scenario)]
        if not (prefixes or compares_slowest):
            continue
        ours, slowdown = await _our_side(settings, reporter, journal, scenario)
        for prefix in prefixes:
            case = prefix + scenario.name
            if prefix:
                async with Baselines(settings, journal, len(scenario.speeds)) as baselines:
                    baseline = await baselines.best_ddp(scenario, slowdown, reporter)
            else:
                baseline = await _one_host(settings, reporter, journal, scenario)
            rows[case] = time_row(NAME, case, ours, baseline, "DDP" if prefix else "one host")
            add(rows[case])
        if compares_slowest:
            other, _ = await _our_side(settings, reporter, journal, WITHOUT_SLOWEST)
            row = time_row(NAME, SLOWEST_CASE, ours, other, "3 hosts")
            add(replace(row, target=SLOWEST_TARGET))
    for case, (scenarios, target) in MEANS.items():
        for prefix in "", "ddp/":
            if selects(prefix + case):
                parts = [rows[prefix + each.name] for each in scenarios]
                add(mean_row(parts, prefix + case, None if prefix else target))
    if selects(REAL_SIZE.name):
        add(await _real_size(settings, reporter, journal))
    if reused := len(journal.reused):
        reporter.note(f"{pluralize(reused, 'run')} reused from {settings.reuse}")


async def _one_host(
    settings: Settings, reporter: Reporter, journal: Journal, scenario: Scenario
) -> Side:
    """Search the time of one host for each seed."""
    async with Baselines(settings, journal, hosts=1) as baselines:
        side = Side(partial(baselines.alone, scenario.goal), scenario.goal, 0, quick=settings.quick)
        await _search(settings, reporter, scenario, "one host", side)
    return side


async def _real_size(settings: Settings, reporter: Reporter, journal: Journal) -> Row:
    """Compare the time of a step of a large model with that of the same step without an exchange."""
    steps = QUICK_STEPS if settings.quick else REAL_SIZE.goal.needed_steps
    seeds = seeds_for(settings, len(REAL_SIZE.speeds))
    times = []
    for scenario, length in (REAL_SIZE, steps), (WITHOUT_EXCHANGE, QUICK_STEPS):
        async with ScriptTrainer(settings, journal, scenario) as trainer:
            records = [await trainer.together(length, seed) for seed in seeds]
        times.append([record["steady"] / (length - 2 - length // 2) for record in records])
        if cycles := [record["local_steps"] for record in records if record["local_steps"]]:
            reporter.note(f"{scenario.name}: the runs chose {describe(cycles, '.0f')} local steps")
    ours, other = map(statistics.median, times)
    ratios = tuple(plain / own for own, plain in zip(*times, strict=True))
    return Row(NAME, REAL_SIZE.name, ours, other, "no exchange", "s", other / ours, ratios)


async def _our_side(
    settings: Settings, reporter: Reporter, journal: Journal, scenario: Scenario
) -> tuple[Side, float]:
    """Search our side's time for each seed, note how its runs went, and return it with its slowdown."""

    async def train(factor: float, steps: int, seed: int) -> Record:
        async with ScriptTrainer(settings, journal, scenario.slowed(factor)) as trainer:
            return await trainer.together(steps, seed)

    slowdown = Slowdown(train)
    together = partial(train, 1.0) if settings.quick else slowdown.train
    side = Side(together, scenario.goal, scenario.first, quick=settings.quick)
    await _search(settings, reporter, scenario, "local steps", side)
    if lengths := [record["local_steps"] for record in side.records if record["local_steps"]]:
        reporter.note(f"  the runs chose {describe(lengths, '.0f')} local steps")
    note_load_and_advice(reporter, side.records, slowdown.factor)
    return side, slowdown.factor


async def _search(
    settings: Settings, reporter: Reporter, scenario: Scenario, title: str, side: Side
) -> None:
    """Search a side's time for each seed, and note its runs."""
    goal = scenario.goal
    reporter.note(
        f"{scenario.name}, {title}: to a held-out loss of {goal.quality:g}; "
        f"{1e3 * goal.pace:g} ms per step, {scenario.hosts.rate / 1e6:,.1f} Mbit/s"
    )
    seeds = seeds_for(settings, len(scenario.speeds))
    for seed in seeds:
        reporter.show_progress(f"{scenario.name}, {title}", seed, len(seeds))
        reporter.note(f"  seed {seed}: {await side.search(seed)}")


SUITE = Suite(
    NAME,
    "the time until a script with local steps reaches a fixed quality, vs. one host and vs. DDP",
    (
        "ours has --local-steps auto and otherwise its defaults, with TLS",
        "cluster.failure_timeout is at least the time in which a link sends the model",
        "a paced host computes, then waits for its pace; rN: a link sends the model in N steps",
        "a run has a cosine schedule that fits its length; only its end is tested",
        "seconds of training, interpolated between two lengths; each round has its own seed",
        "low-rate: a tenth of Adam's best rate; high-rate: three times SGD's; the same on both sides",
        "fixed-fifth: a fifth of a step's time ignores its examples",
        "real-size: a step of 25M weights on two hosts at 1 Gbit/s, whose CPUs also quantize",
        "DDP: eager, Gloo without TLS; the best of accumulation, post-local SGD and PowerSGD",
        "DDP has only the first seed; its time is its steps × the seconds per step of a short run",
    ),
    run,
)

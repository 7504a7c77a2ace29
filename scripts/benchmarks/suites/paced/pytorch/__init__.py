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

from functools import partial

from paramserver.base.wording import pluralize
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.journal import Journal
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row, describe
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.paced import SEEDS, Side, mean_row, note_load_and_advice, time_row
from scripts.benchmarks.suites.paced.pytorch.baselines import Baselines
from scripts.benchmarks.suites.paced.pytorch.runs import ScriptTrainer
from scripts.benchmarks.suites.paced.pytorch.scenarios import (
    MEANS,
    SCENARIOS,
    SLOWEST_CASE,
    SLOWEST_TARGET,
    UNEQUAL,
    WITHOUT_SLOWEST,
    Scenario,
)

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
    means = {case: mean for case, mean in MEANS.items() if selects(case)}
    in_means = [scenario for scenarios, _ in means.values() for scenario in scenarios]
    alone = {}
    ddp = {}
    # The baselines come first, so that their processes are gone when our side is timed.
    async with Baselines(settings, journal) as baselines:
        for scenario in SCENARIOS:
            if selects(scenario.name) or scenario in in_means:
                side = Side(partial(baselines.alone, scenario.goal), 0)
                await _search(settings, reporter, scenario, "one host", side)
                alone[scenario] = side.times
            if selects(f"ddp/{scenario.name}"):
                _note_title(reporter, scenario, "DDP")
                ddp[scenario] = await baselines.best_ddp(scenario, reporter)
    rows = {}
    for scenario in SCENARIOS:
        compares_slowest = scenario == UNEQUAL and selects(SLOWEST_CASE)
        if not (scenario in alone or scenario in ddp or compares_slowest):
            continue
        ours = await _our_times(settings, reporter, journal, scenario)
        if scenario in alone:
            rows[scenario] = time_row(scenario.name, ours, alone[scenario], None, suite=NAME)
            add(rows[scenario])
        if scenario in ddp:
            other = [ddp[scenario]] * len(ours)
            add(time_row(f"ddp/{scenario.name}", ours, other, None, "DDP", NAME))
        if compares_slowest:
            other = await _our_times(settings, reporter, journal, WITHOUT_SLOWEST)
            add(time_row(SLOWEST_CASE, ours, other, SLOWEST_TARGET, "3 hosts", NAME))
        for case, (scenarios, target) in means.items():
            if scenario == scenarios[-1]:
                add(mean_row([rows[each] for each in scenarios], case, target))
    if reused := len(journal.reused):
        reporter.note(f"{pluralize(reused, 'run')} reused from {settings.reuse}")


async def _our_times(
    settings: Settings, reporter: Reporter, journal: Journal, scenario: Scenario
) -> list[float]:
    """Return our side's seconds to the quality for each seed, and note how its runs went."""
    async with ScriptTrainer(settings, journal, scenario) as trainer:
        side = Side(trainer.together, scenario.first)
        await _search(settings, reporter, scenario, "local steps", side)
    if lengths := [record["local_steps"] for record in side.records if record["local_steps"]]:
        reporter.note(f"  the runs chose {describe(lengths, '.0f')} local steps")
    note_load_and_advice(reporter, side.records)
    return side.times


async def _search(
    settings: Settings, reporter: Reporter, scenario: Scenario, title: str, side: Side
) -> None:
    """Search a side's time for each seed, and note its runs."""
    _note_title(reporter, scenario, title)
    seeds = settings.rounds_or(SEEDS, quick=1)
    for seed in range(1, seeds + 1):
        reporter.show_progress(f"{scenario.name}, {title}", seed, seeds)
        found = await side.search(scenario.goal, seed, quick=settings.quick)
        reporter.note(f"  seed {seed}: {found}")


def _note_title(reporter: Reporter, scenario: Scenario, title: str) -> None:
    """Note whose runs follow, and under which conditions."""
    goal = scenario.goal
    reporter.note(
        f"{scenario.name}, {title}: to a held-out loss of {goal.quality:g}; "
        f"{1e3 * goal.pace:g} ms per step, {scenario.hosts.rate / 1e6:,.1f} Mbit/s"
    )


SUITE = Suite(
    NAME,
    "the time until a script with local steps reaches a fixed quality, vs. one host and vs. DDP",
    (
        "ours has --local-steps auto and otherwise its defaults, with TLS",
        "a paced host computes, then waits for its pace; rN: a link sends the model in N steps",
        "a run has a cosine schedule that fits its length; only its end is tested",
        "seconds of training, interpolated between two lengths; each round has its own seed",
        "DDP: eager, Gloo without TLS; the best of gradient accumulation and post-local SGD",
        "DDP has only the first seed; its time is its steps × the seconds per step of a short run",
    ),
    run,
)

"""Benchmarks how much sooner several hosts reach a fixed quality than one host.

A paced host really computes, and then waits until a fixed time has passed for each example. So two
cores can stand in for several hosts with a device each, and the result includes both what asynchronous
workers learn and how long they wait.

scenarios   the cases and their targets
workloads   the models, their qualities, and their runs of any length
tuning      the suite ``paced-rates``, which checks that their learning rates are the best
search      the time to a quality, from runs of several lengths
sides       one side's times for all seeds
slowing     the pace at which the machine can stand in for all hosts
cpu_time    the CPU time of a cycle
rows        the comparison of two sides
runs        one run on one host or on several
pacing      what slows a worker down to its pace
pytorch     the suite ``paced-scripts``, which measures the same for PyTorch scripts, and DDP
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from paramserver.base.wording import pluralize
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, describe
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.paced.cpu_time import cpu_row
from scripts.benchmarks.suites.paced.pytorch.baselines import Baselines
from scripts.benchmarks.suites.paced.pytorch.scenarios import LIKE_MNIST, MLP, MLP_SETTINGS
from scripts.benchmarks.suites.paced.rows import mean_row, note_load_and_advice, time_row
from scripts.benchmarks.suites.paced.runs import Trainer
from scripts.benchmarks.suites.paced.scenarios import CPU_SCENARIOS, MEANS, SCENARIOS, Scenario
from scripts.benchmarks.suites.paced.sides import Side, seeds_for
from scripts.benchmarks.suites.paced.slowing import Slowdown

NAME = "paced"


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases, and those that a selected mean needs."""
    journal = Journal(settings.reuse)
    with_ddp = [name for name in LIKE_MNIST if reporter.selects(Case(f"ddp/{name}", "s"))]
    has_ddp = bool(with_ddp) and is_installed("torch", reporter)
    means = {case: mean for case, mean in MEANS.items() if reporter.selects(Case(case, "s"))}
    rows = {}
    for scenario in SCENARIOS:
        name = scenario.name
        is_selected = reporter.selects(Case(name, "s"))
        is_in_mean = any(scenario in members for members, _ in means.values())
        meets_ddp = has_ddp and name in with_ddp
        if not (is_selected or is_in_mean or meets_ddp):
            continue
        async with Trainer(settings, journal, scenario.workload, scenario.hosts) as trainer:
            slowdown = Slowdown(trainer.together)
            ours, alone = await _search(settings, reporter, trainer, slowdown, scenario)
        rows[name] = replace(time_row(NAME, name, ours, alone), target=scenario.target)
        if is_selected:
            reporter.add(rows[name])
        if meets_ddp:
            alike = replace(LIKE_MNIST[name], goal=replace(MLP, pace=scenario.hosts.pace or 0.0))
            async with Baselines(settings, journal, len(alike.speeds)) as baselines:
                ddp = await baselines.best_ddp(alike, slowdown.factor, reporter, MLP_SETTINGS)
            reporter.add(time_row(NAME, f"ddp/{name}", ours, ddp, "DDP"))
        for case, (members, target) in means.items():
            if scenario is members[-1]:
                reporter.add(mean_row([rows[member.name] for member in members], case, target))
    for scenario in CPU_SCENARIOS:
        if reporter.selects(Case(scenario.name, "ms")):
            reporter.add(await cpu_row(NAME, settings, journal, scenario))
    if reused := len(journal.reused):
        reporter.note(f"{pluralize(reused, 'run')} reused from {settings.reuse}")


async def _search(
    settings: Settings, reporter: Reporter, trainer: Trainer, slowdown: Slowdown, scenario: Scenario
) -> tuple[Side, Side]:
    """Search the times for each seed, note how the runs went, and return our side and one host."""
    workload = scenario.workload
    hosts = scenario.hosts
    pace = "real hosts" if hosts.pace is None else f"{1e3 * hosts.pace:g} ms per step"
    reporter.note(
        f"{scenario.name}: to a held-out {workload.metric} of {workload.quality:g}; "
        f"{workload.rate_factor:g} times the recipe's rate; {pace}, {hosts.rate / 1e6:,.1f} Mbit/s"
    )
    seeds = seeds_for(settings, len(hosts.speeds))
    alone = Side(trainer.alone, workload, 0, quick=settings.quick)
    keeps_pace = hosts.pace is None or settings.quick
    together = partial(trainer.together, 1.0) if keeps_pace else slowdown.train
    ours = Side(together, workload, scenario.first, quick=settings.quick)
    for seed in seeds:
        reporter.show_progress(scenario.name, seed, len(seeds))
        for title, side in (("one host", alone), (f"{len(hosts.speeds)} hosts", ours)):
            reporter.note(f"  seed {seed}, {title}: {await side.search(seed)}")
    _note_cycles(reporter, ours.records, workload.batch_size / len(hosts.speeds))
    note_load_and_advice(reporter, ours.records, slowdown.factor)
    return ours, alone


def _note_cycles(reporter: Reporter, records: Sequence[Record], share: float) -> None:
    """Note how the workers spent their time in these runs.

    ``share`` is a worker's part of the batch, in examples.
    """
    computing = describe([record["computing"] for record in records], ".0%")
    lengths = [record["examples"] / share / max(record["cycles"], 1) for record in records]
    reporter.note(
        f"  workers computed for {computing} of their time, "
        f"with {describe(lengths, '.1f')} steps of {share:g} examples per cycle"
    )


SUITE = Suite(
    NAME,
    "the time until asynchronous training reaches a fixed quality, on several hosts vs. on one",
    (
        "ours has consistency=asp and otherwise its defaults, with two replicas and TLS",
        "both sides have the same recipe; on paced hosts, its learning rate is tuned for one host",
        "low-rate: a tenth of that rate; fixed-fifth: a fifth of a step's time ignores its examples",
        "a paced host computes, then waits for its pace; rN: a link sends the model in N steps",
        "a run has the recipe's schedule scaled to fit, but the same warm-up; only its end is tested",
        "the pace is slowed until the cores are below 80 % busy; cpu: the CPU time of a worker's cycle",
        "ddp: the same model and recipe in PyTorch, with DDP as in the suite paced-scripts",
        "seconds of training, interpolated between two lengths; each round has its own seed",
    ),
    run,
)

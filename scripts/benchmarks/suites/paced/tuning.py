"""Checks that each workload's learning rate is the best one for one host.

A factor on the recipe's whole schedule is judged by the median loss of the seeds after
``needed_steps``. It is not eligible if a seed diverges. To tune a workload, store the best factor in
it, and repeat until no neighbor is better. The loss at that factor is the workload's quality.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import replace

from scripts.benchmarks.harness.journal import Journal
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.paced import workloads
from scripts.benchmarks.suites.paced.runs import Trainer
from scripts.benchmarks.suites.paced.scenarios import paced_hosts
from scripts.benchmarks.suites.paced.sides import FIRST_SEED, QUICK_STEPS, SEEDS
from scripts.benchmarks.suites.paced.workloads import Workload

NAME = "paced-rates"
TUNED = {
    "mnist": workloads.MNIST,
    "lenet": workloads.LENET,
    "transformer": workloads.TRANSFORMER,
    "wide-transformer": workloads.WIDE_TRANSFORMER,
    "long": workloads.LONG,
}


def neighbors(factor: float) -> list[float]:
    """Return the powers of the square root of 2 from half to twice a factor, except for itself."""
    exponent = round(2 * math.log2(factor))
    return [round(2 ** ((exponent + move) / 2), 2) for move in (-2, -1, 1, 2)]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Compare the loss at each selected workload's factor with that at the best of its neighbors."""
    journal = Journal(settings.reuse)
    for name, workload in TUNED.items():
        if not reporter.selects(Case(name, "nats")):
            continue
        medians = {}
        for factor in sorted([workload.rate_factor, *neighbors(workload.rate_factor)]):
            losses = await _losses(settings, journal, replace(workload, rate_factor=factor))
            medians[factor] = math.inf if math.inf in losses else statistics.median(losses)
            listed = ", ".join(f"{loss:.4f}" for loss in losses)
            reporter.note(f"{name}, {factor:g} times the rate: {medians[factor]:.4f} ({listed})")
        ours = medians.pop(workload.rate_factor)
        other = min(medians.values())
        ratio = other / ours
        reporter.add(Row(NAME, name, ours, other, "other rates", "nats", ratio, (ratio,), target=1))


async def _losses(settings: Settings, journal: Journal, workload: Workload) -> list[float]:
    """Return the held-out loss of one host for each seed, which is infinite if it diverged."""
    steps = QUICK_STEPS if settings.quick else workload.needed_steps
    seeds = range(FIRST_SEED, FIRST_SEED + settings.rounds_or(SEEDS, quick=1))
    async with Trainer(settings, journal, workload, paced_hosts(workload, (1.0,), r=1)) as trainer:
        records = [await trainer.alone(steps, seed) for seed in seeds]
    return [math.inf if record["loss"] is None else record["loss"] for record in records]


SUITE = Suite(
    NAME,
    "the loss of one host at the learning rates of `paced`, vs. at half to twice those",
    ("the median of the seeds counts, and a rate at which one diverges is not eligible",),
    run,
)

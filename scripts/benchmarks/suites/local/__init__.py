"""Benchmarks the default ``paramserver train`` on one machine, where every user's first run is."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.benchmarks.harness.comparison import Budget, Pairing, compare_pairings
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import Job, prepare_jobs
from scripts.benchmarks.suites.local.contenders import (
    BareLoop,
    CountedRun,
    TorchLoop,
    TorchScript,
    WholeRun,
)
from scripts.benchmarks.suites.steady_run import EPOCHS, PERIODS, SteadyRun

ROUNDS = 5
SMALL_LAYERS = [{"units": 32, "activation": "relu"}, {"units": 10}]
BARE_TARGET = 0.9
TORCH_TARGETS = {"small": 1.5, "mnist": 1.0}
CALL_BUDGETS = {"one-peer": (1, 300), "two-peers": (2, 860)}
"""For each case, the number of peers, and the Python calls that each may make in a step.

The budget for two peers is half of the 1,720 calls at commit 18e7f19e.
"""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure each model against the bare loop and PyTorch, and count a step's Python calls."""
    has_torch = is_installed("torch", reporter)
    reporter.note(f"the steady state is {PERIODS.under(settings)}")
    with TemporaryDirectory(prefix="bench-") as directory:
        jobs = _prepare_models(Path(directory), settings, reporter)
        for name in ["small"] if settings.quick else jobs:
            pairings = _pairings(name, jobs[name], settings, has_torch=has_torch)
            await compare_pairings(reporter, "local", pairings, settings.rounds_or(ROUNDS, quick=1))
        for name, (peers, budget) in CALL_BUDGETS.items():
            case = Case(f"calls/{name}", "calls", target=1.0)
            pairing = Pairing(
                case, CountedRun(settings, jobs["mnist"], peers), "budget", Budget(budget)
            )
            await compare_pairings(reporter, "local", [pairing], rounds=1)


def _prepare_models(directory: Path, settings: Settings, reporter: Reporter) -> dict[str, Job]:
    """Return the jobs to measure, by the name that their cases end with."""
    mnist, lenet, transformer = prepare_jobs(directory, settings, reporter)
    jobs = {
        "small": mnist.with_keys({"model.layers": SMALL_LAYERS}),
        "mnist": mnist,
        "lenet": lenet,
        "transformer": transformer.with_keys({"train.epochs": 1}),
    }
    adult = Path(os.environ.get("PARAMSERVER_DATA", ""), "tables", "adult.csv").absolute()
    if adult.is_file():
        # Early stopping would end our run before the loops that it is compared with.
        jobs["adult"] = Job(str(adult), {"early_stopping.patience": EPOCHS})
    else:
        reporter.note("adult is skipped: $PARAMSERVER_DATA/tables/adult.csv is missing")
    return jobs


def _pairings(name: str, job: Job, settings: Settings, *, has_torch: bool) -> list[Pairing]:
    """Return the comparisons for one model."""
    ours = SteadyRun(settings, settings.cores, job)
    bare = Case(f"bare/{name}", "examples/s", 1.0, target=BARE_TARGET)
    pairings = [Pairing(bare, ours, "bare loop", BareLoop(settings, settings.cores, job))]
    if has_torch:
        script = TorchScript(settings, job)
        steady = Case(f"torch/{name}", "examples/s", 1.0, target=TORCH_TARGETS.get(name))
        pairings.append(Pairing(steady, ours, "torch", TorchLoop(settings, job, script)))
        pairings.append(
            Pairing(Case(f"command/{name}", "s"), WholeRun(settings, job), "torch", script)
        )
    return pairings


SUITE = Suite(
    "local",
    "the default `paramserver train` on one machine vs. a plain PyTorch loop",
    (
        "bare: the steady state vs. a loop over the same minibatches, kernels and optimizer",
        "torch: the steady state vs. eager PyTorch with a fused optimizer and its best threads",
        "command: from start to exit; PyTorch gets its data for free, and evaluates nothing",
        "calls: Python calls of all threads and processes, for each peer and step of `mnist`",
    ),
    run,
)

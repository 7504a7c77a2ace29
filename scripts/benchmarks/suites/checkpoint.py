"""Benchmarks the overhead of checkpointing on training throughput."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.training_run import BATCH, NETWORK, TrainCommand, prepare_data

ROUNDS = 7
QUICK_ROUNDS = 2
INTERVALS = {"always": 0.001, "every-second": 1.0}
"""Seconds from the end of one checkpoint to the start of the next; the driver polls at 10 Hz."""
ONE_DAY = 86400


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure training throughput with and without periodic checkpoints."""
    cores = tuple(dict.fromkeys(settings.pair))
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")))
        data, description = prepare_data(directory, quick=settings.quick)
        reporter.note(f"data: {description}")
        reporter.note(f"written to {directory} (set TMPDIR to use another disk)")
        reporter.note(f"all processes on cores {', '.join(str(core) for core in cores)}")
        baseline = TrainCommand(directory, settings, cores, data, **{"checkpoint.every": ONE_DAY})
        for name, interval in INTERVALS.items():
            case = Case(f"{name}/{NETWORK}/batch{BATCH}", "examples/s", 1.0)
            if not reporter.selects(case):
                continue
            ours = TrainCommand(directory, settings, cores, data, **{"checkpoint.every": interval})
            rounds = settings.rounds_or(ROUNDS, quick=QUICK_ROUNDS)
            await compare(reporter, SUITE.name, [case], ours, {"none": baseline}, rounds)
            reporter.note(f"{name}: {ours.checkpoints / ours.seconds:.1f} checkpoints per second")


SUITE = Suite(
    "checkpoint",
    "`paramserver train mnist` with two peers and periodic checkpoints, vs. only a final one",
    ("BSP, one push per step, SGD, global minibatch 128; every checkpoint is fsynced",),
    run,
)

"""Benchmarks the overhead of checkpointing on training throughput."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import PEERS, SGD, prepare_jobs
from scripts.benchmarks.suites.steady_run import SteadyRun

ROUNDS = 5

INTERVALS = {"always": 0.001, "every-second": 1.0}
"""Seconds from the end of one checkpoint to the start of the next; the driver polls at 10 Hz."""

ONE_DAY = 86400


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure training throughput with and without periodic checkpoints."""
    with TemporaryDirectory(prefix="bench-") as directory:
        mnist, *_ = prepare_jobs(Path(directory), settings, reporter)
        reporter.note(f"written to {gettempdir()} (set TMPDIR to use another disk)")

        def train(interval: float) -> SteadyRun:
            keys = {**SGD, "cluster.peers": PEERS, "checkpoint.every": interval}
            return SteadyRun(settings, settings.pair, mnist.with_keys(keys))

        never = train(ONE_DAY)
        pairings = [
            Pairing(Case(name, "examples/s", 1.0), train(interval), "none", never)
            for name, interval in INTERVALS.items()
        ]
        await compare_pairings(reporter, SUITE.name, pairings, settings.rounds_or(ROUNDS, quick=1))


SUITE = Suite(
    "checkpoint",
    "`paramserver train mnist` with two peers and periodic checkpoints, vs. none",
    ("BSP, one push per step, SGD, global minibatch 128; every checkpoint is fsynced",),
    run,
)

"""Benchmarks the overhead of checkpointing on training throughput, and on the driver's memory."""

from __future__ import annotations

import contextlib
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from paramserver.checkpoint import MODEL_FILE
from scripts.benchmarks.harness.commands import Command, running
from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import PEERS, SGD, Job, prepare_jobs
from scripts.benchmarks.suites.steady_run import EPOCHS, SteadyRun, first_step

ROUNDS = 5

INTERVALS = {"always": 0.001, "every-second": 1.0}
"""Seconds from the end of one checkpoint to the start of the next; the driver polls at 10 Hz."""

ONE_DAY = 86400

WIDTH = 8912
"""The units in each of two hidden layers, which give a model of the digits 80 million parameters."""
QUICK_WIDTH = 256
"""The units in each hidden layer with ``--quick``."""
DRIVER_MEGABYTES = 200.0
PERIODIC = Case("driver-memory/periodic", "MB", target=1.0)
LAST = Case("driver-memory/last-and-export", "MB")


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure training throughput with and without periodic checkpoints, and the driver's memory."""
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
    if reporter.selects(PERIODIC) or reporter.selects(LAST):
        await _measure_driver(settings, reporter)


async def _measure_driver(settings: Settings, reporter: Reporter) -> None:
    """Measure how much the driver grows while it relays a checkpoint, and while it ends the run."""
    hidden = {"units": QUICK_WIDTH if settings.quick else WIDTH, "activation": "relu"}
    keys = {
        "model.layers": [hidden, hidden, {"units": 10}],
        "train.optimizer": "adam",
        "train.learning_rate": 1e-5,
        "train.epochs": EPOCHS,
        "cluster.peers": PEERS,
        "checkpoint.every": ONE_DAY,
        "device.select": settings.device,
    }
    async with running(Job("digits", keys).command(), settings.pair) as driver:
        pid = driver.process.pid
        await driver.until(lambda: first_step(driver.events), "start")
        before = _reset_peak(pid)
        # A requested checkpoint takes the same path as a periodic one, but starts at a known time.
        request = ["paramserver", "runs", "checkpoint", str(driver.output), "--json"]
        async with running(request, settings.pair) as requesting:
            await requesting.result()
        added = megabytes(pid, "VmHWM") - before
        reporter.add_costs(PERIODIC, [added], [DRIVER_MEGABYTES], before=before)
        before = _reset_peak(pid)
        added = await _peak_until_stopped(driver) - before
        reporter.add_costs(LAST, [added], [DRIVER_MEGABYTES], before=before)


def _reset_peak(pid: int) -> float:
    """Lower a process's peak resident memory to its current one, and return that in MB."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return megabytes(pid, "VmRSS")


async def _peak_until_stopped(driver: Command) -> float:
    """Stop a run gracefully, and return its driver's peak resident memory in MB."""
    peak = 0.0

    def has_saved_and_exited() -> bool:
        nonlocal peak
        with contextlib.suppress(OSError, ValueError):  # it has just exited
            peak = megabytes(driver.process.pid, "VmHWM")
        return driver.process.returncode is not None and (driver.output / MODEL_FILE).exists()

    driver.process.terminate()
    await driver.until(has_saved_and_exited, "save its model")
    return peak


SUITE = Suite(
    "checkpoint",
    "`paramserver train mnist` with two peers and periodic checkpoints, vs. none",
    (
        "BSP, one push per step, SGD, global minibatch 128; every checkpoint is fsynced",
        "driver-memory: the growth of its peak resident memory, with 80M parameters and Adam",
        "the last checkpoint's row includes the export, whose mapped temporary file counts in full",
    ),
    run,
)

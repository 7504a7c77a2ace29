"""Benchmarks a live model: the size of its versions, their delay until they answer, and memory."""

from __future__ import annotations

import asyncio
import shutil
import statistics
import tempfile
import time
from collections.abc import Sequence
from functools import partial

import numpy as np
import psutil

from scripts.benchmarks.harness.commands import STOP_TIMEOUT, Command, kill
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite, in_turn
from scripts.benchmarks.suites.live.deployment import (
    CHANGED,
    DIM,
    ROW_BYTES,
    Deployment,
    Timeline,
    folder_bytes,
)

SIZES = {"10M": 10**7, "100M": 10**8, "1B": 10**9}
SMALL = "10M"
"""The size with ``--quick``, and in the cases ``memory``, where more would hide a leak."""
FILES = 100
"""The number of files to learn.

The last chain of increments then has nearly its full length, which is the worst case for a restore.
"""
MEMORY_FILES = 1000
"""The number of files in the cases ``memory``."""
QUICK_FILES = 10
"""The number of files with ``--quick``."""
MAX_PAUSE = 0.5
"""Files arrive after a random pause of up to so many seconds, to be out of step with the polls."""
INCREMENT_FACTOR = 2.0
SERVED_SECONDS = 1.0
MEMORY_GROWTH = 1.05


async def measure_versions(size: str, settings: Settings, reporter: Reporter) -> None:
    """Learn and serve files one at a time, and then kill and resume the trainer."""
    if settings.quick != (size == SMALL):
        return
    target = None if settings.quick else 1.0
    written = Case(f"{size}/increment", "MB", target=target)
    served = Case(f"{size}/commit-to-answer", "s", target=target if size == "100M" else None)
    if not any(map(reporter.selects, (written, served))):
        return
    async with Deployment(settings, SIZES[size]) as live:
        table = live.rows * ROW_BYTES
        free = psutil.virtual_memory().available, shutil.disk_usage(tempfile.gettempdir()).free
        if free[0] < 3 * table or free[1] < 5 * table:
            needs = f"{3 * table / 1e9:.0f} GB of memory and {5 * table / 1e9:.0f} GB in $TMPDIR"
            reporter.note(f"{size}: skipped: it needs {needs}")
            return
        reporter.note(f"{size}: {live.rows:,} rows, of which a file changes {live.changed_rows:,}")
        reporter.note(_describe("the first fit", [await live.start()]))
        count = QUICK_FILES if settings.quick else FILES
        files = []
        for number, pause in enumerate(np.random.default_rng(0).uniform(0, MAX_PAUSE, count), 1):
            reporter.show_progress(size, number, count)
            await asyncio.sleep(pause)
            files.append(await live.learn_file())
        increments = [one for one in files if one.written < table]
        budget = INCREMENT_FACTOR * live.changed_rows * ROW_BYTES
        reporter.add_costs(written, [max(one.written for one in increments) / 1e6], [budget / 1e6])
        delay = np.percentile([one.served - one.committed for one in files], 99)
        reporter.add_costs(served, [float(delay)], [SERVED_SECONDS])
        reporter.note(_describe(f"increments ({len(increments)})", increments))
        if copies := [one for one in files if one.written >= table]:
            reporter.note(_describe(f"full copies ({len(copies)})", copies))
        trainer = _memory(live.trainer, "VmHWM")
        reporter.note(f"restore, with the start of the processes: {await _restore(live):.1f} s")
        reporter.note(_describe("the first file after it", [await live.learn_file()]))
        service = _memory(live.service, "VmHWM")
        reporter.note(f"peak memory: trainer {trainer:,.0f} MB, service {service:,.0f} MB")


async def _restore(live: Deployment) -> float:
    """Kill the trainer, and return the seconds until its successor waits for files."""
    kill(family := live.trainer.family())
    await live.trainer.process.wait()
    await asyncio.to_thread(psutil.wait_procs, family[1:], STOP_TIMEOUT)
    started = time.monotonic()
    await live.start_trainer()
    await live.until_trainer_waits()
    return time.monotonic() - started


def _describe(name: str, files: Sequence[Timeline]) -> str:
    def seconds(values: Sequence[float]) -> str:
        median, p99 = np.percentile(values, [50, 99])
        return f"{median:.2f} s" + (f" (p99 {p99:.2f})" if len(values) > 1 else "")

    return (
        f"{name}: {statistics.median(one.written for one in files) / 1e6:,.2f} MB; "
        f"arrival to answer {seconds([one.served - one.arrived for one in files])}, "
        f"commit to answer {seconds([one.served - one.committed for one in files])}; "
        f"longest request {max(one.longest_request for one in files):.3f} s"
    )


def _memory(command: Command, key: str) -> float:
    return sum(megabytes(process.pid, key) for process in command.family())


async def measure_memory(settings: Settings, reporter: Reporter) -> None:
    """Compare the resident memory during the last tenth of many files with that in the second."""
    target = None if settings.quick else 1 / MEMORY_GROWTH
    cases = [Case(f"memory/{name}", "MB", target=target) for name in ("trainer", "service")]
    cases += [Case(f"memory/disk/{name}", "MB") for name in ("output", "cache")]
    if not any(map(reporter.selects, cases)):
        return
    count = QUICK_FILES if settings.quick else MEMORY_FILES
    samples = []
    async with Deployment(settings, SIZES[SMALL], "--set=follow.poll=0.02") as live:
        await live.start()
        for number in range(count):
            reporter.show_progress("memory", number + 1, count)
            await live.learn_file()
            if 10 * number // count in (1, 9):
                memory = [_memory(command, "VmRSS") for command in (live.trainer, live.service)]
                disk = [folder_bytes(live.directory / name) / 1e6 for name in ("output", "cache")]
                samples.append(memory + disk)
    early, late = (half.mean(axis=0).tolist() for half in np.split(np.array(samples), 2))
    for case, before, after in zip(cases, early, late, strict=True):
        reporter.add_costs(case, [after], [before], f"files {count // 10 + 1} to {count // 5}")


SUITE = Suite(
    "live",
    "train --follow and serve --follow on a large sparse table, vs. budgets",
    (
        f"rows of {DIM} with row-wise AdaGrad on one peer; each file changes {CHANGED:.1%} of them",
        f"increment: the largest, vs. {INCREMENT_FACTOR:g} times its keys, rows and optimizer state",
        f"commit to answer: the 99th percentile of {FILES} versions, full copies included",
        f"memory: the mean over the last tenth of {MEMORY_FILES:,} files, vs. the second tenth",
    ),
    in_turn(*(partial(measure_versions, size) for size in SIZES), measure_memory),
)

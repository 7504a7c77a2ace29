"""Benchmarks how long the checkpoint of a large table holds up its pushes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import numpy as np

import paramserver
from paramserver.base.arrays import Floats
from paramserver.client.table import TableClient
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.messages import Push
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, build_row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.cluster import durable_shards

ROUNDS = 5
QUICK_ROUNDS = 2
BYTES = 10**9
QUICK_BYTES = 16 * 10**6
SHARDS = 2
MAX_PAUSE = 0.5
"""Seconds for which a checkpoint may hold up pushes."""
TIMEOUT = 60.0


async def run(settings: Settings, reporter: Reporter) -> None:
    """Push without a break, and alternate between a checkpoint and the same time without one."""
    size = QUICK_BYTES if settings.quick else BYTES
    case = Case(f"pause/{size // 10**6}MB", "s", target=1.0)
    if not reporter.selects(case):
        return
    with TemporaryDirectory(prefix="bench-") as directory:
        reporter.note(f"written to {directory} (set TMPDIR to use another disk)")
        async with (
            durable_shards(Path(directory), SHARDS, settings) as shards,
            paramserver.connect(shards.address, timeout=TIMEOUT) as client,
        ):
            gradient = np.ones(size // 8, np.float32)
            optimizer = paramserver.Optimizer(name="momentum")
            table = await client.create_table("large", gradient, optimizer=optimizer)
            await table.checkpoint()
            await table.push(gradient)
            rounds = settings.rounds_or(ROUNDS, quick=QUICK_ROUNDS)
            samples = []
            for number in range(1, rounds + 1):
                reporter.show_progress(case.name, number, rounds)
                samples.append(await _round(table, gradient))
    limit = Measurements([{"seconds": MAX_PAUSE}] * rounds)
    reporter.add(build_row(SUITE.name, case, Measurements(samples), {"limit": limit}))
    reporter.note(f"the longest pause of all rounds: {max(s['seconds'] for s in samples):.2f} s")


async def _round(table: TableClient, gradient: Floats) -> dict[str, float]:
    async def checkpoint() -> float:
        started = time.perf_counter()
        await table.checkpoint()
        return time.perf_counter() - started

    saving = asyncio.create_task(checkpoint())
    pause, push = await _push_during(saving, table, gradient)
    idle = asyncio.create_task(asyncio.sleep(seconds := await saving))
    usual_pause, usual_push = await _push_during(idle, table, gradient)
    return {
        "seconds": pause,
        "pause without": usual_pause,
        "push": push,
        "push without": usual_push,
        "checkpoint": seconds,
    }


async def _push_during(
    task: asyncio.Task[Any], table: TableClient, gradient: Floats
) -> tuple[float, float]:
    """Push until ``task`` ends; return the longest pause and the mean time of a push, in seconds."""
    durations: list[float] = []
    with _acknowledgments() as times:
        while not (durations and task.done()):
            started = time.perf_counter()
            await table.push_checked(gradient)
            durations.append(time.perf_counter() - started)
    return max(b - a for a, b in itertools.pairwise(times)), statistics.fmean(durations)


@contextlib.contextmanager
def _acknowledgments() -> Iterator[list[float]]:
    """Record the current time, and each time that a shard acknowledges a part of a push."""
    times = [time.perf_counter()]
    request = ConnectionPool.request

    async def timed(
        pool: ConnectionPool, address: str, message: Any, *body: Any, **how: Any
    ) -> Any:
        reply = await request(pool, address, message, *body, **how)
        if isinstance(message, Push):
            times.append(time.perf_counter())
        return reply

    with mock.patch.object(ConnectionPool, "request", timed):
        yield times


SUITE = Suite(
    "durability",
    f"the pause of pushes during a checkpoint of 1 GB, vs. a limit of {MAX_PAUSE:g} s",
    (
        f"half weights, half momentum, on {SHARDS} shards with two replicas; every file is fsynced",
        "pause: the longest time in which no part (at most 16 MiB) of a push was acknowledged",
        "push: the time of a whole push; without: the same figures without a checkpoint",
    ),
    run,
)

"""Starts ``paramserver start`` processes with a storage, for the benchmarks of durable tables."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from paramserver.errors import NotReady
from scripts.benchmarks.harness.processes import START_TIMEOUT
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.training_run import log_tail, start_module

POLL_INTERVAL = 0.05


class Shards(NamedTuple):
    """The address of the first shard, and the process ids of all."""

    address: str
    pids: list[int]


@contextlib.asynccontextmanager
async def durable_shards(directory: Path, count: int, settings: Settings) -> AsyncIterator[Shards]:
    """Start ``count`` shards that checkpoint to ``directory`` on request; kill them on exit."""
    keys = (
        f"cluster.storage={directory}",
        "cluster.checkpoint_interval=86400",
        f"device.select={settings.device}",
    )
    addresses: list[str] = []
    processes = []
    try:
        for index in range(count):
            log = directory / f"shard-{index}.log"
            coordinator = ("--join", addresses[0]) if addresses else ("--embedded",)
            command = ["paramserver", "start", *coordinator, *(f"--set={key}" for key in keys)]
            processes.append(await start_module(command, settings.cores, log))
            deadline = time.monotonic() + START_TIMEOUT
            while not (found := re.findall(r"listening on (\S+)", log.read_text())):
                if processes[-1].returncode is not None or time.monotonic() > deadline:
                    raise NotReady(f"paramserver start did not start: {log_tail(log)}")
                await asyncio.sleep(POLL_INTERVAL)
            addresses += found
        yield Shards(addresses[0], [process.pid for process in processes])
    finally:
        for process in processes:  # SIGTERM would take another checkpoint
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

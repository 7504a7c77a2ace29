"""Clients that connect, push and disconnect in a loop until the process is killed.

Usage: ``python -m tests.harness.faults.churn_clients ADDRESS``. Prints an empty line per session.
"""

from __future__ import annotations

import asyncio
import sys

import numpy as np

from paramserver.client.connect import connect
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer

TABLE = "churn"
SIZE = 1 << 16
CONCURRENCY = 8
"""Number of concurrent clients."""
PUSHES = 3


async def run_session(address: str) -> None:
    """Connect, pull, push and disconnect."""
    values = np.ones(SIZE, np.float32)
    async with connect(address) as client:
        adam = Optimizer(name="adam", learning_rate=0.001)
        table = await client.create_table(
            TABLE, values, optimizer=adam, exist_ok=True, min_slice_bytes=MIN_SLICE_BYTES
        )
        await table.pull()
        for _ in range(PUSHES):
            await table.push(values)


async def repeat_sessions(address: str) -> None:
    """Run client sessions until cancelled."""
    while True:
        await run_session(address)
        print(flush=True)


async def main(address: str) -> None:
    """Run several clients concurrently until cancelled."""
    async with asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(repeat_sessions(address))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

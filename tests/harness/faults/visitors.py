"""Clients that join a cluster, push, and leave, one after the other, until they are told to end.

``python -m tests.harness.faults.visitors ADDRESS`` prints the number of visits as they are done, one a line.
"""

from __future__ import annotations

import asyncio
import sys

import numpy as np

from paramserver.client.connect import connect
from paramserver.spec.table import Optimizer

TABLE, SIZE = "visited", 1 << 16
AT_ONCE = 8
"""Clients that are there at the same time."""
PUSHES = 3


async def visit(address: str) -> None:
    """Join, pull, push and leave."""
    values = np.ones(SIZE, np.float32)
    async with connect(address) as client:
        adam = Optimizer(name="adam", learning_rate=0.001)
        table = await client.create_table(TABLE, values, optimizer=adam, exist_ok=True)
        await table.pull()
        for _ in range(PUSHES):
            await table.push(values)


async def visit_on(address: str) -> None:
    """Visit over and over."""
    while True:
        await visit(address)
        print(flush=True)


async def main(address: str) -> None:
    """Visit with several clients at once, until cancelled."""
    async with asyncio.TaskGroup() as group:
        for _ in range(AT_ONCE):
            group.create_task(visit_on(address))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

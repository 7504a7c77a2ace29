"""The ids and gradients that all contenders use, and the timing of our steps."""

from __future__ import annotations

import time
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.client.sparse import SparseTableClient

DIM = 16
BATCH = 4096
EXPONENT = 1.05
LEARNING_RATE = 0.05
ROWS = 1_000_000
QUICK_ROWS = 20_000
BATCHES = 64
"""The number of batches in a round. Together their rows do not fit into a core's cache."""
QUICK_BATCHES = 4
"""The number of batches in a round with ``--quick``."""
FILL_BATCH = 1 << 16
SCATTER = np.uint64(0x9E3779B97F4A7C15)
"""An odd multiplier, which spreads row numbers over all 64-bit ids without a collision."""

Ids = npt.NDArray[np.int64]


def ids_of(rows: Ids) -> Ids:
    """Return the ids of row numbers."""
    return (rows.view(np.uint64) * SCATTER).view(np.int64)


def all_ids(rows: int) -> Iterator[Ids]:
    """Yield the ids of a table of ``rows`` rows, `FILL_BATCH` at a time."""
    for start in range(0, rows, FILL_BATCH):
        yield ids_of(np.arange(start, min(start + FILL_BATCH, rows)))


def zipf_batches(rows: int, *, quick: bool) -> list[Ids]:
    """Return the batches of a round: `BATCH` distinct row numbers each, in random order.

    Popular rows are scattered over the table, or they would share cache lines and pages.
    """
    random = np.random.default_rng(1)
    batches = []
    for _ in range(QUICK_BATCHES if quick else BATCHES):
        distinct = np.empty(0, np.int64)
        while len(distinct) < BATCH:
            ranks = random.zipf(EXPONENT, 4 * BATCH) - 1
            drawn = np.concatenate([distinct, ranks[ranks < rows]])
            distinct = drawn[np.sort(np.unique(drawn, return_index=True)[1])]
        batches.append(distinct[:BATCH] * 2_147_483_647 % rows)  # a prime, so this permutes
    return batches


def gradients(rows: int = BATCH) -> Floats:
    """Return the gradients of a step, shape [rows, DIM]."""
    return np.random.default_rng(2).standard_normal((rows, DIM), np.float32)


async def time_steps(table: SparseTableClient, batches: list[Ids]) -> dict[str, float]:
    """Pull and then push each batch of ids; return the mean seconds per step."""
    values = gradients()
    start = time.perf_counter()
    for ids in batches:
        await table.pull(ids)
        await table.push(ids, values)
    return {"seconds": (time.perf_counter() - start) / len(batches)}

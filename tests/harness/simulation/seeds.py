"""Simulates many seeds in parallel processes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor

from tests.harness.simulation.runner import SeedResult, simulate

CHUNK_SIZE = 4
"""Seeds sent to a process at a time."""


def run_seeds(seeds: Iterable[int], jobs: int) -> Iterator[SeedResult]:
    """Simulate the seeds in ``jobs`` processes, and yield the results in order."""
    if jobs == 1:
        yield from map(simulate, seeds)
        return
    pool = ProcessPoolExecutor(jobs)
    try:
        yield from pool.map(simulate, seeds, chunksize=CHUNK_SIZE)
    finally:
        pool.shutdown(cancel_futures=True)

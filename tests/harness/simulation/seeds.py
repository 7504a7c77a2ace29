"""Plays the simulations of many seeds, in several processes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor

from tests.harness.simulation.world import Verdict, simulate

AT_ONCE = 4
"""Seeds that a process gets together."""


def run_seeds(seeds: Iterable[int], jobs: int) -> Iterator[Verdict]:
    """Play each seed, in so many processes, and return the verdicts in the seeds' order."""
    if jobs == 1:
        yield from map(simulate, seeds)
        return
    pool = ProcessPoolExecutor(jobs)
    try:
        yield from pool.map(simulate, seeds, chunksize=AT_ONCE)
    finally:
        pool.shutdown(cancel_futures=True)

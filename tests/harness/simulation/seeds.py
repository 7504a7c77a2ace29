"""Simulates many seeds in parallel processes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.harness.simulation.runner import SeedResult, simulate

CHUNK_SIZE = 4
"""Seeds sent to a process at a time."""


def run_seeds(
    seeds: Iterable[int],
    jobs: int,
    *,
    durable: bool = False,
    detached: bool = False,
    rows: bool = False,
    storage: bool = False,
    slow_network: bool = False,
    deltas: bool = False,
    faulty_disk: bool = False,
    scripts: bool = False,
    lost_state: bool = False,
    library: bool = False,
    takeover: bool = False,
) -> Iterator[SeedResult]:
    """Simulate the seeds in ``jobs`` processes, and yield the results in order."""
    run = partial(
        simulate,
        durable=durable,
        detached=detached,
        rows=rows,
        storage=storage,
        slow_network=slow_network,
        deltas=deltas,
        faulty_disk=faulty_disk,
        scripts=scripts,
        lost_state=lost_state,
        library=library,
        takeover=takeover,
    )
    if jobs == 1:
        yield from map(run, seeds)
        return
    pool = ProcessPoolExecutor(jobs)
    try:
        yield from pool.map(run, seeds, chunksize=CHUNK_SIZE)
    finally:
        pool.shutdown(cancel_futures=True)

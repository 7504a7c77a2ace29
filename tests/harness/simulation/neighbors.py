"""Runs that share a simulated cluster with the scenario's main run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

from paramserver.base.identity import Consistency
from paramserver.cluster.map import ClusterMap
from paramserver.config.spec.run import TableRunSpec
from paramserver.peer.peer import Peer
from tests.harness.simulation.arithmetic import DIVERGING_RUN
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.training import NoModel, SimulatedRun

CHECKPOINT_INTERVAL = 1.0


class Neighbor(NamedTuple):
    """A run that is submitted ``at`` seconds after the main run."""

    at: float
    spec: TableRunSpec

    def __str__(self) -> str:
        spec = self.spec
        workers = f"{spec.min_workers}:{spec.max_workers or ''}"
        return f"{spec.table.consistency} run {spec.name} with {workers} workers at {self.at:.2f}"


def draw_neighbors(
    rng: Random, main: TableRunSpec, workers: int, work: float
) -> tuple[Neighbor, ...]:
    """Sample runs that fit a cluster of ``workers``, submitted while ``main`` is likely to train."""
    neighbors = []
    for name in rng.sample(("early", "second", "third", DIVERGING_RUN), rng.choice((1, 2, 3))):
        consistency: Consistency = rng.choice(("bsp", "bsp", "ssp", "asp"))
        microbatches = rng.randint(1, 3) if consistency == "bsp" else 1
        table = {"consistency": consistency, "microbatches": microbatches}
        least = rng.choice((1, 1, rng.randint(1, workers)))
        changes = {
            "name": name,
            "table": main.table.model_copy(update=table),
            "epochs": 1,
            "min_workers": least,
            "max_workers": rng.choice((None, None, least)),
        }
        at = rng.choice((0.0, 1.0, 1.0)) * rng.uniform(0.0, 0.3 + 8 * work)
        neighbors.append(Neighbor(at, main.model_copy(update=changes)))
    return tuple(neighbors)


async def train_neighbor(
    peer: Peer, neighbor: Neighbor, directory: Path, *, keeps_a_replica: bool
) -> None:
    """Train a neighbor, and check that its result is exact, or that it diverged if it should."""
    await asyncio.sleep(neighbor.at)
    name = neighbor.spec.name
    (directory / name).mkdir()
    run = SimulatedRun(peer, neighbor.spec, directory / name, CHECKPOINT_INTERVAL)
    if name == DIVERGING_RUN:
        with contextlib.suppress(NoModel):  # it keeps its last checkpoint, if it has one
            await run.run()
        if run.state is None or "NaN or infinity" not in str(run.state["error"]):
            raise InvariantViolation(
                f"run {name} did not diverge: {run.state and run.state['error']}"
            )
        return
    outcome = await run.run()
    check_final_state(outcome, fault_free=False)
    if keeps_a_replica and outcome.spec.attempt > 1:
        raise InvariantViolation(f"run {name} was restarted, although a replica survived")


def allotment_errors(cluster_map: ClusterMap, neighbors: Sequence[Neighbor]) -> list[str]:
    """Check that no worker is allotted to two runs, and that no run has more than its maximum."""
    shares = {name: run.workers for name, run in cluster_map.runs.items()}
    allotted = [worker for share in shares.values() for worker in share or ()]
    shared = len(set(allotted)) < len(allotted) or (len(shares) > 1 and None in shares.values())
    errors = [f"runs share a worker: {shares}"] if shared else []
    for _, spec in neighbors:
        share = shares.get(spec.name, ())
        if spec.max_workers is not None and (share is None or len(share) > spec.max_workers):
            errors.append(f"run {spec.name} has more than {spec.max_workers} workers: {share}")
    return errors

"""Whatever breaks, a cluster keeps its promises; and a seed is the whole truth of a simulation."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.simulation.world import simulate

ROOT = Path(__file__).resolve().parents[2]
TOGETHER = 10


def faults_of(seeds: range) -> str:
    found = map(simulate, seeds)
    return "\n".join(
        f"scripts/simulate --seed {one.seed}: {one.failure}"
        for one in found
        if one.failure is not None
    )


@pytest.mark.parametrize("first", range(0, 150, TOGETHER))
def test_a_cluster_keeps_its_promises_whatever_breaks(first: int) -> None:
    assert faults_of(range(first, first + TOGETHER)) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(150, 2000, 50))
def test_it_keeps_them_for_many_more_seeds(first: int) -> None:
    assert faults_of(range(first, first + 50)) == ""


def test_a_seed_replays_exactly_whatever_the_order_of_hashes() -> None:
    code = (
        "from tests.harness.simulation.world import simulate\n"
        "for seed in range(6): print(seed, simulate(seed).digest)"
    )
    traces = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hashes, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            text=True,
            check=True,
            timeout=100,
        ).stdout
        for hashes in ("1", "2")
    ]
    assert traces[0] == traces[1]
    assert len(set(traces[0].split())) == 12, "every seed has a trace of its own"

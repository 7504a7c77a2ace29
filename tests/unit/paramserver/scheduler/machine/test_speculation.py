"""The cost of a straggler to a solver's pass or a step, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Any

import pytest

from nodes.builtin.driver.task import SOLVER_MICROBATCHES_PER_WORKER
from paramserver.config.spec.table import Combine, TableSpec
from tests.harness.paced_run import PacedRun
from tests.harness.runs import spec

EXAMPLES = 960
PASSES = 8


def play(
    *workers: float,
    microbatches: int,
    combine: Combine = "solver",
    script: Callable[[PacedRun], Any] | None = None,
) -> PacedRun:
    """Train `PASSES` passes; `workers` are the seconds that each needs for a whole pass."""
    table = TableSpec(size=10, consistency="bsp", microbatches=microbatches, combine=combine)
    whole = {"examples": EXAMPLES, "batch_size": EXAMPLES, "test_examples": 0, "epochs": PASSES}
    paced = PacedRun.play(spec(table=table, **whole), [each / EXAMPLES for each in workers], script)
    assert (paced.run.status, len(paced.shards.ends)) == ("done", PASSES)
    return paced


def durations(paced: PacedRun) -> list[float]:
    return [end - begin for begin, end in pairwise([0.0, *paced.shards.ends])]


@pytest.mark.parametrize("workers", [2, 3, 4, 5, 9, 17])
@pytest.mark.parametrize("place", [0, -1])
def test_tenfold_straggler_slows_a_pass_by_at_most_a_quarter(workers: int, place: int) -> None:
    seconds = [10.0 + number / 100 for number in range(workers - 1)]
    alone = 10.0 / len(seconds)
    seconds.insert(place % workers, 100.0)
    paced = play(*seconds, microbatches=SOLVER_MICROBATCHES_PER_WORKER * workers)
    assert median(durations(paced)) < 1.26 * alone


def test_slightly_slower_worker_gets_no_backup_task() -> None:
    paced = play(6.0, 6.0, 6.0, 7.0, microbatches=12)
    assert median(durations(paced)) == pytest.approx(7.0 / 4)
    assert sum(len(device.batches) for device in paced.devices) == 12 * PASSES


@pytest.mark.parametrize("combine", ["solver", "update"])
def test_worker_that_turns_slow_is_taken_over_within_the_step(combine: Combine) -> None:
    async def slow_down(paced: PacedRun) -> None:
        await asyncio.sleep(4.1)
        paced.devices[1].seconds *= 100

    seconds = durations(play(4.0, 4.0, microbatches=8, combine=combine, script=slow_down))
    assert seconds[1] == pytest.approx(2.0)
    assert max(seconds) < 6.0, "the slow worker would need 200 s"
    assert seconds[-1] == pytest.approx(4.0)


def test_worker_that_turns_fast_gets_work_again() -> None:
    async def speed_up(paced: PacedRun) -> None:
        await asyncio.sleep(6.0)
        paced.devices[1].seconds = paced.devices[0].seconds

    seconds = durations(play(4.0, 40.0, microbatches=8, script=speed_up))
    assert seconds[-1] == pytest.approx(2.0)

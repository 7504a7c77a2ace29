"""The cost of a straggler to a solver's pass, in simulated time."""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count, pairwise
from statistics import median

import pytest

from nodes.driver.task import SOLVER_MICROBATCHES_PER_WORKER
from paramserver.base.identity import PeerId
from paramserver.base.timing import LIVENESS_CHECKS_PER_TIMEOUT
from paramserver.scheduler.commands.events import Event, Tick
from paramserver.scheduler.commands.instructions import Assign
from paramserver.scheduler.run import Run
from paramserver.spec.run import Phase
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.scheduler import Heartbeat, Microbatches, SolverStepDone
from tests.harness.runs import apply_event, report, results_for, spec

TIMEOUT = 10.0


def pass_durations(*workers: float, microbatches: int) -> list[float]:
    """Return the durations of 12 passes; `workers` are the seconds each needs for a whole pass."""
    table = TableSpec(size=10, consistency="bsp", microbatches=microbatches, combine="solver")
    whole = {"examples": 960, "batch_size": 960, "test_examples": 0, "epochs": 99}
    run = Run(spec(table=table, timeout=TIMEOUT, **whole), 0.0)
    speeds = {PeerId(f"worker-{number}", 1): each for number, each in enumerate(workers)}
    order, ends = count(), [0.0]
    events: list[tuple[float, int, Event]] = [(0.0, next(order), Tick())]
    for who in speeds:
        heappush(events, (0.0, next(order), report(who, wants_work=True)))
    while len(ends) < 14:
        now, _, event = heappop(events)
        instructions = apply_event(run, event, now)
        if isinstance(event, Tick):
            heappush(events, (now + TIMEOUT / LIVENESS_CHECKS_PER_TIMEOUT, next(order), event))
            for who in speeds:
                apply_event(run, Heartbeat(run="run", worker=who.name, incarnation=1), now)
        if run.phase is Phase.SOLVE:
            ends.append(now)
            instructions += apply_event(
                run, SolverStepDone("run", run.step.number, False, False), now
            )
        for one in instructions:
            if isinstance(one, Assign):
                share = (
                    len(one.work.microbatches) / microbatches
                    if isinstance(one.work, Microbatches)
                    else 0.0
                )
                brings = report(one.worker, wants_work=True, **results_for(one.work))
                heappush(events, (now + speeds[one.worker] * share, next(order), brings))
    return [end - begin for begin, end in pairwise(ends)][1:]


@pytest.mark.parametrize("workers", [2, 3, 4, 5, 9, 17])
@pytest.mark.parametrize("place", [0, -1])
def test_tenfold_straggler_slows_a_pass_by_at_most_a_quarter(workers: int, place: int) -> None:
    seconds = [10.0 + number / 100 for number in range(workers - 1)]
    alone = 10.0 / len(seconds)
    seconds.insert(place % workers, 100.0)
    assert (
        median(pass_durations(*seconds, microbatches=SOLVER_MICROBATCHES_PER_WORKER * workers))
        < 1.26 * alone
    )


def test_slightly_slower_worker_gets_no_backup_task() -> None:
    assert median(pass_durations(6.0, 6.0, 6.0, 7.0, microbatches=12)) == pytest.approx(7.0 / 4)

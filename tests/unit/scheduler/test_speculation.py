"""What a slow worker costs a solver's pass, in virtual time."""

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
from tests.harness.runs import done, handled, report, spec

D = 10.0


def passes(*workers: float, microbatches: int) -> list[float]:
    """Return the seconds of 12 passes, with workers that take so many seconds for all microbatches each."""
    table = TableSpec(size=10, consistency="bsp", microbatches=microbatches, combine="solver")
    whole = {"examples": 960, "batch_size": 960, "test_examples": 0, "epochs": 99}
    run = Run(spec(table=table, timeout=D, **whole), 0.0)
    speeds = {PeerId(f"worker-{number}", 1): each for number, each in enumerate(workers)}
    order, ends = count(), [0.0]
    events: list[tuple[float, int, Event]] = [(0.0, next(order), Tick())]
    for who in speeds:
        heappush(events, (0.0, next(order), report(who, wants_work=True)))
    while len(ends) < 14:
        now, _, event = heappop(events)
        instructions = handled(run, event, now)
        if isinstance(event, Tick):
            heappush(events, (now + D / LIVENESS_CHECKS_PER_TIMEOUT, next(order), event))
            for who in speeds:
                handled(run, Heartbeat(run="run", worker=who.name, incarnation=1), now)
        if run.phase is Phase.SOLVE:
            ends.append(now)
            instructions += handled(run, SolverStepDone("run", run.step.number, False, False), now)
        for one in instructions:
            if isinstance(one, Assign):
                share = (
                    len(one.work.microbatches) / microbatches
                    if isinstance(one.work, Microbatches)
                    else 0.0
                )
                brings = report(one.worker, wants_work=True, **done(one.work))
                heappush(events, (now + speeds[one.worker] * share, next(order), brings))
    return [end - begin for begin, end in pairwise(ends)][1:]


@pytest.mark.parametrize("workers", [2, 3, 4, 5, 9, 17])
@pytest.mark.parametrize("place", [0, -1])
def test_a_worker_that_is_ten_times_slower_costs_a_pass_a_quarter_of_its_time_at_most(
    workers: int, place: int
) -> None:
    seconds = [10.0 + number / 100 for number in range(workers - 1)]
    alone = 10.0 / len(seconds)
    seconds.insert(place % workers, 100.0)
    assert (
        median(passes(*seconds, microbatches=SOLVER_MICROBATCHES_PER_WORKER * workers))
        < 1.26 * alone
    )


def test_a_worker_that_is_a_little_slower_is_waited_for() -> None:
    assert median(passes(6.0, 6.0, 6.0, 7.0, microbatches=12)) == pytest.approx(7.0 / 4)

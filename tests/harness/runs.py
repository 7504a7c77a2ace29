"""A scheduler's run without its service: events go in, and the instructions for one worker come out."""

from __future__ import annotations

import itertools
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.scheduler.commands.events import Event, Tick
from paramserver.scheduler.commands.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
)
from paramserver.scheduler.handlers import handle
from paramserver.scheduler.run import Run
from paramserver.spec.run import Phase, RunSpec
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.scheduler import (
    Evaluate,
    InitWeights,
    Microbatches,
    Report,
    RequestPull,
    TrainRange,
    Work,
)

A, B = PeerId("a", 1), PeerId("b", 1)
NUMBERS = itertools.count(1)
SUMS = {"loss": 1.0, "accuracy": 1.0}


def spec(consistency: str = "bsp", **other: Any) -> RunSpec:
    microbatches = other.pop("microbatches", 4)
    values: dict[str, Any] = {
        "name": "run",
        "table": TableSpec(size=10, consistency=consistency, microbatches=microbatches),
        "examples": 100,
        "test_examples": 30,
        "batch_size": 16,
        "epochs": 2,
        **other,
    }
    return RunSpec(**values)


def report(who: PeerId, **said: Any) -> Report:
    """Return a worker's next report."""
    return Report(
        number=said.pop("number", next(NUMBERS)),
        run="run",
        worker=who.name,
        incarnation=who.incarnation,
        device="numpy",
        data=said.pop("data", ""),
        wants_work=said.pop("wants_work", False),
        **said,
    )


def handled(run: Run, event: Event, now: float) -> list[Instruction]:
    """Have a run handle an event; return its instructions, or raise its refusal."""
    instructions = handle(run, event, now)
    for one in instructions:
        if isinstance(one, Reject):
            raise one.error
    return instructions


def work_for(run: Run, who: PeerId, now: float) -> Work | None:
    """Return the work of a worker that asks for some and has nothing new to report; None: it waits."""
    found = handled(run, report(who, wants_work=True, number=0), now)
    return next((one.work for one in found if isinstance(one, Assign) and one.worker == who), None)


def admitted(run: Run, who: PeerId, step: int, now: float) -> int | None:
    """Return the least active step if a worker may pull for ``step`` at once; None: it waits."""
    found = handled(
        run, RequestPull(run="run", worker=who.name, incarnation=who.incarnation, step=step), now
    )
    return next(
        (one.min_step for one in found if isinstance(one, PermitPull) and one.worker == who), None
    )


def dropped(run: Run, now: float) -> list[PeerId]:
    """Let time pass; return the workers that are dropped by it."""
    return [one.worker for one in handled(run, Tick(), now) if isinstance(one, EvictWorker)]


def done(work: Work | None, loss: float = 1.0, accuracy: float = 1) -> dict[str, Any]:
    """Return the fields of a report of work that is done: all of it, but one minibatch of a range."""
    sums = {"loss": loss, "accuracy": accuracy}
    if isinstance(work, InitWeights):
        return {"initialized": True}
    if isinstance(work, Microbatches):
        return {
            "microbatches": [
                (work.step, microbatch, b - a, sums) for microbatch, a, b in work.microbatches
            ]
        }
    if isinstance(work, TrainRange):
        stop = min(work.start + work.batch_size, work.stop)
        return {"ranges": [(work.lease, stop, stop - work.start, sums)]}
    if isinstance(work, Evaluate):
        return {"evaluated": [(work.lease, work.stop - work.start, sums)]}
    return {}


def started(run: Run, *who: PeerId) -> None:
    """Let workers join, and the first of them make the initial weights."""
    for one in who:
        handled(run, report(one), 0.0)
    assert isinstance(work_for(run, who[0], 0.0), InitWeights)
    handled(run, report(who[0], initialized=True), 0.0)
    assert run.phase is Phase.TRAIN

"""Helpers that drive a scheduler `BaseRun` directly with events, without the network service."""

from __future__ import annotations

import itertools
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import Phase, TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.scheduler.machine.events import Event, Tick
from paramserver.scheduler.machine.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
)
from paramserver.scheduler.machine.kinds import machine_for
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Calibrate,
    Evaluate,
    InitWeights,
    MicrobatchDone,
    Report,
    RequestPull,
    Speed,
    StepPlan,
    StepProgress,
    TrainRange,
    Work,
)

A = PeerId("a", 1)
B = PeerId("b", 1)
NUMBERS = itertools.count(1)
SUMS = {"loss": 1.0, "accuracy": 1.0}
SPEED = Speed(example=0.001)


def spec(consistency: str = "bsp", **other: Any) -> TableRunSpec:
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
    return TableRunSpec(**values)


def report(who: PeerId, **fields: Any) -> Report:
    """Build a worker's report with the next sequence number."""
    return Report(
        number=fields.pop("number", next(NUMBERS)),
        run="run",
        worker=who.name,
        incarnation=who.incarnation,
        device="numpy",
        data=fields.pop("data", ""),
        wants_work=fields.pop("wants_work", False),
        **fields,
    )


def apply_event(run: BaseRun, event: Event, now: float) -> list[Instruction]:
    """Apply an event and return its instructions; raise the error if the run rejects it."""
    instructions = machine_for(run.spec).handle(run, event, now)
    for one in instructions:
        if isinstance(one, Reject):
            raise one.error
    return instructions


def request_work(run: TableRun, who: PeerId, now: float) -> Work | None:
    """Request a task for a worker without reporting results; return None if it must wait."""
    result = apply_event(run, report(who, wants_work=True, number=0), now)
    return next((one.work for one in result if isinstance(one, Assign) and one.worker == who), None)


def request_pull(run: TableRun, who: PeerId, step: int, now: float) -> int | None:
    """Request an SSP pull for `step`; return the slowest worker's step, or None if blocked."""
    result = apply_event(
        run, RequestPull(run="run", worker=who.name, incarnation=who.incarnation, step=step), now
    )
    return next(
        (one.min_step for one in result if isinstance(one, PermitPull) and one.worker == who), None
    )


def tick(run: BaseRun, now: float) -> list[PeerId]:
    """Apply a `Tick` at time `now` and return the workers that it evicted."""
    return [one.worker for one in apply_event(run, Tick(), now) if isinstance(one, EvictWorker)]


def microbatches_in(plan: StepPlan, step: int) -> list[int]:
    """Return the indices of the microbatches that a plan assigns in `step`."""
    return [
        index
        for window, ranges in plan.windows
        if window.step <= step < window.end
        for start, stop in ranges
        for index in range(start, stop)
    ]


def metrics_of(plan: StepPlan, step: int, sums: dict[str, float] = SUMS) -> list[MicrobatchDone]:
    """Return a result with `sums` for each microbatch that a plan assigns in `step`."""
    return [
        MicrobatchDone(step, index, len(window.microbatch(step, index)), sums)
        for window, _ in plan.windows
        if window.step <= step < window.end
        for index in microbatches_in(plan, step)
    ]


def waits_at(plan: StepPlan, step: int, committed: int | None = None) -> dict[str, Any]:
    """Return the report fields of a worker that has pushed all its microbatches through `step`.

    By default it waits for the others; `committed` says that the steps before that one are done.
    """
    done = [result for at in range(plan.first, step + 1) for result in metrics_of(plan, at)]
    committed = step if committed is None else committed
    progress = StepProgress(max(step, committed), committed, plan.revision)
    return {"microbatches": done, "progress": progress, "speed": SPEED}


def plan_of(run: TableRun, who: PeerId) -> StepPlan:
    """Return a worker's part of the open steps, even if it has reported to be following it."""
    return run.step.plan_for(run.workers.active[who], run.workers)


def results_for(work: Work | None, loss: float = 1.0, accuracy: float = 1) -> dict[str, Any]:
    """Return the report fields for completing a task, or one step or minibatch of it.

    Of a `StepPlan`, the first open step is reported as committed, and the plan is requested again.
    """
    sums = {"loss": loss, "accuracy": accuracy}
    if isinstance(work, InitWeights):
        return {"initialized": True}
    if isinstance(work, Calibrate):
        return {"speed": SPEED}
    if isinstance(work, StepPlan):
        step = max(work.first, work.windows[0].window.step)
        return {
            "microbatches": metrics_of(work, step, sums),
            "progress": StepProgress(step + 1, step + 1, None),
            "speed": SPEED,
        }
    if isinstance(work, TrainRange):
        stop = min(work.start + work.batch_size, work.stop)
        return {"ranges": [(work.assignment, stop, stop - work.start, sums)]}
    if isinstance(work, Evaluate):
        return {"evaluated": [(work.assignment, work.stop - work.start, sums, None)]}
    return {}


def start_run(run: TableRun, *who: PeerId) -> None:
    """Add workers to a run and start training; the first worker initializes the weights."""
    for one in who:
        apply_event(run, report(one), 0.0)
    assert isinstance(request_work(run, who[0], 0.0), InitWeights)
    apply_event(run, report(who[0], initialized=True), 0.0)
    assert run.phase is Phase.TRAIN

"""Step limits, weighted metrics, and runs whose workers own the optimizer."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError

from paramserver.config.spec.run import Phase
from paramserver.errors import Rejected
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.messages import (
    BestModelSaved,
    Evaluate,
    ResumeRun,
    SetBatchSize,
    SetLearningRate,
    StepPlan,
)
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import (
    A,
    apply_event,
    report,
    request_work,
    results_for,
    spec,
    start_run,
    tick,
)


def started(**other: Any) -> Run:
    """Start a run of two epochs; each has six steps of 16 examples and one of 4."""
    run = Run(spec(test_examples=0, **other), 0.0)
    start_run(run, A)
    return run


def resumed(run: Run, **changes: Any) -> Run:
    later = Run(run.spec.model_copy(update={"resumed": True, **changes}), 0.0)
    apply_event(later, ResumeRun("run", run.progress(0.0), run.step.number), 0.0)
    return later


def work_once(run: Run) -> None:
    if run.evaluations.pending_best is not None:
        apply_event(run, BestModelSaved("run", run.evaluations.pending_best), 0.0)
    else:
        apply_event(run, report(A, **results_for(request_work(run, A, 0.0))), 0.0)


def finish(run: Run) -> None:
    for _ in range(100):
        if run.finished:
            return
        work_once(run)
        assert run.step.horizon <= max(run.spec.max_steps or 14, run.step.first)
    raise AssertionError(f"{run} does not end")


def events(run: Run, kind: str) -> list[tuple[int, int]]:
    found: list[Any] = [event for event in run.journal.dump() if event["kind"] == kind]
    return [(event["epoch"], event["step"]) for event in found]


@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize(
    ("limit", "examples", "ends"),
    [
        (1, 16, [(1, 1)]),
        (6, 96, [(1, 6)]),
        (7, 100, [(1, 7)]),
        (9, 132, [(1, 7), (2, 9)]),
        (99, 200, [(1, 7), (2, 14)]),
    ],
)
def test_run_is_done_at_the_step_limit(
    limit: int, examples: int, ends: list[tuple[int, int]], validates: bool
) -> None:
    run = started(max_steps=limit, validation_examples=10 * validates)
    while not run.finished:
        state = describe(run, 0.0)
        assert (state["total_examples"], state["total_epochs"]) == (examples, len(ends))
        work_once(run)
    state = describe(run, 0.0)
    assert (state["status"], state["stopped_because"]) == ("done", None)
    assert (state["examples"], state["total_examples"]) == (examples, examples)
    assert events(run, "epoch") == ends
    assert events(run, "validation") == ends * validates


@pytest.mark.parametrize(("limit", "validations"), [(2, []), (3, []), (9, [(1, 7), (2, 9)])])
def test_resume_continues_to_a_higher_limit(limit: int, validations: list[tuple[int, int]]) -> None:
    run = started(max_steps=3, validation_examples=10)
    finish(run)
    later = resumed(run, max_steps=limit)
    finish(later)
    assert (later.status, later.step.number) == ("done", max(limit, 3))
    assert events(later, "validation") == validations


def test_resume_repeats_an_unfinished_validation() -> None:
    run = started(max_steps=3, validation_examples=10)
    while run.phase is not Phase.VALIDATE:
        work_once(run)
    run = resumed(run)
    finish(run)
    assert events(run, "validation") == [(1, 3)]
    run = resumed(run, max_steps=None)
    while run.phase is not Phase.VALIDATE:  # the same epoch again, now complete
        work_once(run)
    assert resumed(run).phase is Phase.VALIDATE


def test_step_limit_requires_bsp() -> None:
    with pytest.raises(ValidationError, match="max_steps requires BSP"):
        spec("asp", microbatches=1, max_steps=3)


def step_with(run: Run, weights: list[float | None]) -> None:
    """Report a step whose microbatches have 4 examples and a summed loss of 1 each."""
    work = request_work(run, A, 0.0)
    assert isinstance(work, StepPlan)
    fields = results_for(work)
    fields["microbatches"] = [
        done._replace(weight=weight)
        for done, weight in zip(fields["microbatches"], weights, strict=True)
    ]
    apply_event(run, report(A, **fields), 0.0)


def test_metrics_are_divided_by_the_weight() -> None:
    run = started(max_steps=3, validation_examples=10)
    step_with(run, [0, 0, 0, 0])
    assert (describe(run, 0.0)["metrics"], describe(run, 0.0)["loss"]) == ({}, None)
    step_with(run, [None, 0, 30, 6])
    run = resumed(loads(Run, dumps(run), run.spec))
    step_with(run, [5, 5, 5, 5])
    work = request_work(run, A, 0.0)
    assert isinstance(work, Evaluate)
    apply_event(run, report(A, evaluated=[(work.assignment, 10, {"loss": 20.0}, 80.0)]), 0.0)
    state: Any = describe(run, 0.0)
    assert state["loss"] == 12 / 60
    assert state["curves"]["training"]["metrics"]["loss"] == [None, 4 / 40, 4 / 20]
    assert state["validation"]["last"]["metrics"] == {"loss": 0.25}


@pytest.mark.parametrize("change", [SetLearningRate("run", 0.5), SetBatchSize("run", 8)])
def test_operator_cannot_override_the_workers(change: SetLearningRate | SetBatchSize) -> None:
    with pytest.raises(Rejected, match="its script"):
        apply_event(Run(spec(task="script"), 0.0), change, 0.0)


def test_script_without_workers_names_the_command_that_starts_one() -> None:
    run = Run(spec(task="script"), 0.0)
    tick(run, 1000.0)
    assert "`paramserver worker --join ADDRESS script.py`" in str(run.error)

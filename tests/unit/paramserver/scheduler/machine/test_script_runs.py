"""Weighted metrics, and runs whose workers own the optimizer."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.config.spec.run import ScriptRunSpec
from paramserver.errors import Rejected
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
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


def started(**other: Any) -> TableRun:
    """Start a run whose steps have 16 examples."""
    run = TableRun(spec(test_examples=0, **other), 0.0)
    start_run(run, A)
    return run


def resumed(run: TableRun) -> TableRun:
    later = TableRun(run.spec.model_copy(update={"resumed": True}), 0.0)
    apply_event(later, ResumeRun("run", run.progress(0.0), run.step.number), 0.0)
    return later


def step_with(run: TableRun, weights: list[float | None]) -> None:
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
    run = started(examples=48, validation_examples=10)
    step_with(run, [0, 0, 0, 0])
    assert (describe(run, 0.0)["metrics"], describe(run, 0.0)["loss"]) == ({}, None)
    step_with(run, [None, 0, 30, 6])
    run = resumed(loads(TableRun, dumps(run), run.spec))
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
        apply_event(ScriptRun(ScriptRunSpec(name="run", microbatches=4), 0.0), change, 0.0)


def test_script_without_workers_names_the_command_that_starts_one() -> None:
    run = ScriptRun(ScriptRunSpec(name="run", microbatches=4), 0.0)
    tick(run, 1000.0)
    assert "`paramserver worker --join ADDRESS script.py`" in str(run.error)

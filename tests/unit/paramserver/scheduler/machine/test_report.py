"""A run's status document."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import Phase
from paramserver.config.spec.table import TableSpec
from paramserver.errors import Rejected
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import SetBatchSize
from tests.harness.runs import A, B, apply_event, report, spec, start_run
from tests.unit.paramserver.scheduler.machine.test_assignment import complete_task


def test_status_distinguishes_graceful_exit_from_eviction() -> None:
    run = TableRun(spec(recovery_timeout=60.0), 0.0)
    start_run(run, A, B)
    apply_event(run, report(PeerId("c", 1)), 1.0)
    run.evict(B, "graceful shutdown", 2.0, cause="left")
    run.evict(PeerId("c", 1), "no heartbeat for 7.1 s", 3.0)
    state = describe(run, 3.0)
    assert state["eviction_causes"] == {"b": "left", "c": "failed"}
    assert list(state["evicted"]) == ["b", "c"]
    assert state["waits_for"] is None
    assert [event["message"] for event in state["events"]][-3:] == [
        "c joined",
        "b left",
        "c was evicted: no heartbeat for 7.1 s",
    ]
    run.evict(A, "gone", 10.0)
    message = describe(run, 15.0)["waits_for"]
    assert message == "a worker: the run fails if none joins within 55 s"


def test_status_covers_the_whole_run() -> None:
    run = TableRun(spec(validation_examples=30, test_examples=0, epochs=3), 0.0)
    start_run(run, A)
    now = 0.0
    while not run.finished:
        now += 1.0
        complete_task(run, A, now)
        if run.evaluations.pending_best is not None:
            run.best_model_saved(run.evaluations.pending_best, now)
    state = describe(run, now + 100.0)
    training = state["curves"]["training"]
    validation = state["curves"]["validation"]
    assert len(training["examples"]) == run.statistics.steps
    assert training["examples"][-1] == 300
    assert validation["examples"] == [100, 200, 300]
    assert state["metrics"] == run.journal.epochs[-1]["metrics"], "the last epoch's, once finished"
    speed = state["workers"]["a"]["samples_per_second"]
    assert speed == state["samples_per_second"] == 300 / state["seconds"]
    assert [event["message"] for event in state["events"] if "message" in event] == [
        "initializing the weights",
        "a joined",
        "training started",
        "run done",
    ]


def test_solver_run_shows_as_training_and_rejects_batch_size_changes() -> None:
    table = TableSpec(size=10, consistency="bsp", microbatches=4, combine="solver")
    run = TableRun(spec(table=table), 0.0)
    start_run(run, A)
    complete_task(run, A, 1.0)
    assert run.phase is Phase.SOLVE
    assert describe(run, 1.0)["phase"] == "train"
    with pytest.raises(Rejected, match="train.solver"):
        apply_event(run, SetBatchSize("run", 8), 1.0)

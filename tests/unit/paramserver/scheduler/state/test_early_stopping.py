"""Early stopping: by validation, by time, and across the attempts of a run."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import EarlyStoppingSpec, Phase, TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Evaluate, Report
from paramserver.scheduler.state.early_stopping import EarlyStopping, ValidationHistory
from paramserver.scheduler.state.records import MetricSums
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import apply_event, request_work, results_for, tick

ME = PeerId("me", 1)


def validated(limits: EarlyStoppingSpec, losses: list[float]) -> tuple[EarlyStopping, str | None]:
    spec = create_run().spec.model_copy(update={"early_stopping": limits})
    stopping = EarlyStopping(spec)
    why = None
    for epoch, loss in enumerate(losses, 1):
        why = stopping.record(
            epoch, epoch * 10, MetricSums(10, {"loss": loss * 10, "accuracy": 5, "bleu": loss})
        )
        stopping = EarlyStopping(spec, loads(ValidationHistory, dumps(stopping.history), spec))
        if why is not None:
            break
    return stopping, why


def test_patience_counts_validations_without_improvement() -> None:
    limits = EarlyStoppingSpec(patience=2, min_delta=0.1)
    stopping, why = validated(limits, [1.0, 0.95, 0.8, 0.75, 0.72, 0.1])
    assert stopping.history.best is not None
    assert (stopping.history.best["epoch"], stopping.validated_epochs) == (3, 5)
    assert why is not None
    assert "in 2 validations, since epoch 3" in why
    assert validated(EarlyStoppingSpec(), [1.0, 2.0, 3.0])[1] is None
    better = validated(EarlyStoppingSpec(metric="accuracy", patience=1), [1.0, 0.5])
    assert better[1] is not None, "the accuracy was the same"


@pytest.mark.parametrize(("mode", "best"), [("min", 2), ("max", 3)])
def test_custom_metric_needs_a_mode(mode: Any, best: int) -> None:
    stopping, _ = validated(EarlyStoppingSpec(metric="bleu", mode=mode), [2.0, 1.0, 3.0])
    assert stopping.history.best is not None
    assert stopping.history.best["epoch"] == best
    with pytest.raises(ValueError, match=r"set early_stopping\.mode"):
        EarlyStoppingSpec(metric="bleu")


def test_unreported_metric_fails_the_run() -> None:
    limits = EarlyStoppingSpec(metric="bleu", mode="max")
    run = TableRun(create_run().spec.model_copy(update={"early_stopping": limits}), 0.0)
    send_report(run, 0.0)
    while not run.finished:
        play(run, 1.0, 0.0)
    assert (run.status, run.exit_code) == ("failed", 2)
    assert str(run.error).endswith("no finite 'bleu': choose one of loss, accuracy")


NUMBERS = itertools.count(1)


def send_report(run: TableRun, now: float, **fields: Any) -> None:
    report = Report(
        run="r",
        worker="me",
        incarnation=1,
        device="",
        data="",
        wants_work=False,
        number=next(NUMBERS),
        **fields,
    )
    apply_event(run, report, now)


def play(run: TableRun, loss: float, now: float) -> None:
    """Complete one task of a BSP run that has a single microbatch."""
    work = request_work(run, ME, now)
    if isinstance(work, Evaluate):
        loss *= work.stop - work.start
    send_report(run, now, **results_for(work, loss, 0))


def create_run(**limits: float) -> TableRun:
    spec = TableRunSpec(
        name="r",
        table=TableSpec(size=4, consistency="bsp"),
        examples=20,
        batch_size=10,
        epochs=50,
        validation_examples=5,
        test_examples=3,
        early_stopping=EarlyStoppingSpec.model_validate(limits),
    )
    run = TableRun(spec, 0.0)
    send_report(run, 0.0)
    return run


def test_early_stopped_run_is_still_tested() -> None:
    run = create_run(patience=3)
    now = 0.0
    while not run.finished:
        now += 1.0
        play(run, max(1.0 - run.statistics.epochs_done * 0.2, 0.4), now)
        if run.evaluations.pending_best is not None:
            assert run.phase is Phase.VALIDATE
            assert request_work(run, ME, now) is None, (
                "no worker trains before the best model is saved"
            )
            run.best_model_saved(run.evaluations.pending_best, now)
    assert (run.status, run.statistics.epochs_done, run.statistics.test.examples) == ("done", 6, 3)
    assert run.early_stopping.history.best is not None
    assert run.early_stopping.history.best["epoch"] == 3
    assert "early stopping" in str(run.stopped_because)
    assert run.statistics.seconds(now) == 2 * 6  # one second per step, excluding validation


def test_time_limit_stops_training() -> None:
    run = create_run(max_seconds=7.0)
    now = 0.0
    while not run.finished:
        now += 1.0
        play(run, 1.0, now)
        if run.evaluations.pending_best is not None:
            run.best_model_saved(run.evaluations.pending_best, now)
    assert run.status == "done"
    assert run.stopped_because == "early stopping: reached the time limit of 7 s"
    assert 7 <= run.statistics.seconds(now) <= 9


@pytest.mark.parametrize(
    ("phase", "split"), [(Phase.VALIDATE, "validation"), (Phase.EVALUATE, "test")]
)
def test_non_finite_evaluation_loss_fails_the_run(phase: Phase, split: str) -> None:
    validates = phase is Phase.VALIDATE
    changes = {"epochs": 2, "validation_examples": 5 if validates else 0}
    run = TableRun(create_run().spec.model_copy(update=changes), 0.0)
    send_report(run, 0.0)
    while run.phase is not phase:
        play(run, 1.0, 0.0)
    play(run, float("nan"), 0.0)
    assert run.status == "failed"
    assert f"diverged: the {split} loss" in str(run.error)


def test_wait_for_the_best_model_times_out() -> None:
    run = create_run()
    while run.evaluations.pending_best is None:
        play(run, 1.0, 0.0)
    run.workers.record_heartbeat(ME, 9.0)
    tick(run, 9.9)
    assert run.phase is Phase.VALIDATE
    run.workers.record_heartbeat(ME, 10.1)
    tick(run, 10.1)
    assert run.phase is Phase.TRAIN


def test_early_stop_persists_after_resume() -> None:
    run = create_run(patience=3)
    while not run.finished:
        play(run, 1.0, 0.0)
        if run.evaluations.pending_best is not None:
            run.best_model_saved(run.evaluations.pending_best, 0.0)
    state = json.loads(json.dumps(run.progress(0.0)))
    again = TableRun(run.spec, 0.0)
    again.restore(state, state["steps"], 0.0)
    assert again.phase is Phase.EVALUATE, "there is nothing to train"
    longer = TableRun(run.spec.model_copy(update={"epochs": 60}), 0.0)
    longer.restore(state, state["steps"], 0.0)
    assert longer.phase is Phase.TRAIN, "more epochs were requested"
    shorter = TableRun(run.spec.model_copy(update={"epochs": 40}), 0.0)
    shorter.restore(state, state["steps"], 0.0)
    assert shorter.phase is Phase.EVALUATE, "fewer epochs were requested"
    patient = run.spec.model_copy(update={"early_stopping": EarlyStoppingSpec(patience=9)})
    going_on = TableRun(patient, 0.0)
    going_on.restore(state, state["steps"], 0.0)
    assert going_on.phase is Phase.TRAIN, "there is more patience"
    state["seconds"] = 5.0
    timed = run.spec.model_copy(update={"early_stopping": EarlyStoppingSpec(max_seconds=5.0)})
    late = TableRun(timed, 0.0)
    late.restore(state, state["steps"], 0.0)
    assert late.phase is Phase.EVALUATE, "not one step more"
    assert late.stopped_because == "early stopping: reached the time limit of 5 s"


def test_resume_repeats_the_validation_of_an_unsaved_best_model() -> None:
    run = create_run(patience=3)
    while run.evaluations.pending_best is None:
        play(run, 1.0, 0.0)
    again = TableRun(run.spec, 0.0)
    state = json.loads(json.dumps(run.progress(100.0)))
    assert state["seconds"] == 0.0, "validation does not count as training time"
    again.restore(state, run.statistics.steps, 0.0)
    assert again.phase is Phase.VALIDATE
    send_report(again, 0.0)
    while again.evaluations.pending_best is None:
        play(again, 1.0, 0.0)
    assert again.early_stopping.history == run.early_stopping.history
    again.best_model_saved(again.evaluations.pending_best, 0.0)
    assert again.phase is Phase.TRAIN


def train_with_losses(run: TableRun, losses: list[float]) -> TableRun:
    """Train one epoch per given loss, then run any final evaluation."""
    for epoch, loss in enumerate(losses, 1):
        while not run.finished and run.statistics.epochs_done < epoch:
            play(run, 10 * loss, 0.0)  # the sum over a step
    while not run.finished and run.phase is not Phase.TRAIN:
        play(run, 1.0, 0.0)
    return run


@pytest.mark.parametrize(
    ("losses", "status"),
    [
        ([2.0, 1e6, 900.0, 30.0, 2.0], "done"),  # recovers
        ([2.0, 1.0, 1e6, 1e6], "failed"),  # stays exploded: fails at once
        ([1e9, 400.0, 300.0, 200.0, 100.0], "failed"),  # improves, but ends exploded
        ([2.0, 2.0, 1.0, 1.0, float("inf")], "failed"),
        ([9.0, 2.4, 2.5, 2.4, 2.5], "done"),  # does not learn
    ],
)
def test_persistently_exploded_loss_fails_the_run(losses: list[float], status: str) -> None:
    spec = create_run().spec.model_copy(
        update={"epochs": 5, "validation_examples": 0, "untrained_loss": 2.3}
    )
    run = TableRun(spec, 0.0)
    send_report(run, 0.0)
    train_with_losses(run, losses)
    assert run.status == status
    assert run.statistics.epochs_done == len(losses)
    if status == "failed":
        assert run.exit_code == 1
        assert "training diverged: after" in str(run.error)
        assert "lower train.learning_rate" in str(run.error)

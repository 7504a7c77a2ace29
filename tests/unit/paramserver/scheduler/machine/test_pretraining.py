"""Layer-wise pretraining epochs: a separate loss, no validation, and their own progress lines."""

from __future__ import annotations

import json
from typing import Any

import pytest

from paramserver.config.spec.run import PretrainedLayer
from paramserver.monitor.events.progress import format_epoch_end
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import StepPlan, TrainRange
from tests.harness.runs import A, B, apply_event, report, request_work, results_for, spec, start_run
from tests.unit.paramserver.scheduler.state.test_early_stopping import (
    ME,
    create_run,
    play,
    send_report,
)

LAYERS = (
    PretrainedLayer(name="layer 1 of 2 (rbm 8-4)", epochs=2),
    PretrainedLayer(name="layer 2 of 2 (rbm 4-3)", epochs=1),
)


def play_until(run: TableRun, epochs: int, loss: float, **sums: float) -> None:
    """Train until `epochs` epochs are done, reporting `loss` per example."""
    while run.statistics.epochs_done < epochs and not run.finished:
        work = request_work(run, ME, 0.0)
        if isinstance(work, StepPlan):
            fields = results_for(work)
            fields["microbatches"] = [
                done._replace(sums={"loss": loss * done.examples, **sums})
                for done in fields["microbatches"]
            ]
            send_report(run, 0.0, **fields)
        else:
            play(run, loss, 0.0)
        if run.evaluations.pending_best is not None:
            run.best_model_saved(run.evaluations.pending_best, 0.0)


def test_pretraining_metrics_are_separate_from_training() -> None:
    spec = create_run(patience=1).spec.model_copy(
        update={"epochs": 5, "pretraining": LAYERS, "untrained_loss": 2.3}
    )
    run = TableRun(spec, 0.0)
    send_report(run, 0.0)
    play_until(run, 1, 500.0, pseudo_likelihood=-905)
    seen: dict[str, Any] = describe(run, 1.0)
    assert seen["pretraining"] == LAYERS[0].name
    assert seen["metrics"] == {"loss": 500, "pseudo_likelihood": -90.5}
    assert list(seen["curves"]["training"]["metrics"]) == ["loss", "pseudo_likelihood"]
    assert [*map(format_epoch_end, run.journal.epochs)] == [
        "epoch 1/5  pretraining layer 1 of 2 (rbm 8-4): reconstruction error 500.0000, "
        "pseudo_likelihood -90.5000  0.0 s"
    ]
    play_until(run, 3, 400.0)

    # Neither the losses of pretraining nor their curve are compared with those that follow.
    seen = json.loads(json.dumps(describe(run, 1.0)))
    assert (seen["pretraining"], seen["loss"], seen["validation"]["last"]) == (None, None, None)
    assert seen["curves"]["training"]["examples"] == []
    again = TableRun(spec.model_copy(update={"resumed": True}), 0.0)
    again.restore(json.loads(json.dumps(run.progress(1.0))), 6, 0.0)
    assert again.statistics.loss is None
    play_until(run, 5, 1.0)
    assert [one["epoch"] for one in run.journal.validations] == [4]
    assert run.error is None


def test_divergence_in_pretraining_names_its_learning_rate() -> None:
    spec = create_run(patience=1).spec.model_copy(update={"epochs": 3, "pretraining": LAYERS})
    run = TableRun(spec, 0.0)
    send_report(run, 0.0)
    play_until(run, 3, 400.0)
    send_report(run, 0.0, **results_for(request_work(run, ME, 0.0), loss=float("nan")))
    assert str(run.error).endswith(
        "the test loss after epoch 3 is nan: lower pretrain.learning_rate"
    )


@pytest.mark.parametrize("pretraining", [(), LAYERS[1:]])
def test_overlapping_epochs_complete_in_order(
    pretraining: tuple[PretrainedLayer, ...],
) -> None:
    values = {"examples": 64, "epochs": 3, "test_examples": 0, "pretraining": pretraining}
    run = TableRun(spec("asp", microbatches=1, **values), 0.0)
    start_run(run, A, B)
    slow = request_work(run, A, 0.0)
    seen = []
    while isinstance(work := request_work(run, B, 1.0), TrainRange):
        seen.append(work.epoch)
        apply_event(run, report(B, **results_for(work, loss=16.0 * work.epoch)), 1.0)
    # An epoch that starts a new stage waits until the previous epoch is complete.
    assert set(seen) == ({0} if pretraining else {0, 1, 2})
    assert run.statistics.epochs_done == 0
    apply_event(run, report(A, **results_for(slow, loss=0.0)), 2.0)
    while isinstance(work := request_work(run, B, 3.0), TrainRange):
        apply_event(run, report(B, **results_for(work, loss=16.0 * work.epoch)), 3.0)
    assert [end["metrics"]["loss"] for end in run.journal.epochs] == [0.0, 1.0, 2.0]
    assert run.finished

"""The per-epoch history, within an attempt and across restarts."""

from __future__ import annotations

from pathlib import Path

from paramserver.monitor.events.event_log import EventLog
from paramserver.monitor.events.history import History
from paramserver.training.events import EVENTS_FILE, EventStream
from tests.harness.run_states import epoch_end, state, validation_end


def test_history_has_a_column_per_metric() -> None:
    history = History()
    assert history.columns() == {"epoch": [], "step": [], "loss": [], "seconds": []}
    validations = validation_end(1), validation_end(1, loss=0.4)  # a solver validates repeatedly
    EventStream(history)(state(epoch_end(1), *validations, epoch_end(2, 2.5)))
    assert history.columns() == {
        "epoch": [1, 2],
        "step": [45, 90],
        "loss": [1.0, 0.5],
        "accuracy": [0.9, 0.9],
        "val_loss": [0.5, None],
        "val_accuracy": [0.8, None],
        "seconds": [1.0, 2.5],
    }


def test_retrained_epochs_replace_the_earlier_ones() -> None:
    history = History()
    stream = EventStream(history)
    for attempt, epochs in ((1, (1, 2, 3, 4)), (2, (2,)), (2, (2, 3))):
        stream(state(*(epoch_end(epoch, attempt) for epoch in epochs), attempt=attempt))
    assert history.columns()["epoch"] == [1, 2, 3]
    assert history.columns()["seconds"] == [1, 2, 2]


def test_resumed_run_loads_earlier_epochs(tmp_path: Path) -> None:
    path = tmp_path / EVENTS_FILE
    history = History()
    history.load(path, 3)
    assert history.columns()["epoch"] == []
    with EventLog(path) as log:
        stream = EventStream(log)
        for attempt, loss in ((1, 0.5), (2, 0.25)):
            first, second = (epoch_end(attempt + n, metrics={"loss": loss}) for n in (0, 1))
            stream(state(first, validation_end(attempt), second, attempt=attempt))
    with path.open("ab") as file:
        file.write(b'[]\n\xff\n{"kind": "epoch"}\n{"kind": "epoch", "epo')
    history.load(path, 2)
    columns = history.columns()
    assert (columns["epoch"], columns["step"]) == ([1, 2], [45, 90])
    assert (columns["loss"], columns["val_loss"]) == ([0.5, 0.25], [0.5, 0.5])


def test_pretraining_epochs_name_their_layer(tmp_path: Path) -> None:
    layer = "layer 1 of 1 (rbm 4-3)"
    metrics = {"loss": 1.0, "pseudo_likelihood": -2.5}
    live = History()
    loaded = History()
    with EventLog(tmp_path / EVENTS_FILE) as log:
        EventStream(log, live)(
            state(epoch_end(1, pretraining=layer, metrics=metrics), epoch_end(2))
        )
    assert live.columns()["pretraining"] == [layer, None]
    assert live.columns()["pseudo_likelihood"] == [-2.5, None]
    loaded.load(tmp_path / EVENTS_FILE, 2)
    assert loaded.columns() == live.columns()


def test_no_two_metrics_share_a_column() -> None:
    history = History()
    epoch = epoch_end(1, metrics={"loss": 1, "step": 2, "val_loss": 3})
    first = validation_end(1) | {"metrics": {"f1": 4, "val_f1": 5, "loss": 6}}
    later = validation_end(1) | {"metrics": {"f1": 0, "bleu": 7}}
    EventStream(history)(state(epoch, first, later))
    names = [
        "loss",
        "train/step",
        "val_loss",
        "validation/f1",
        "val_f1",
        "validation/loss",
        "val_bleu",
    ]
    assert [history.columns()[name] for name in names] == [[value] for value in range(1, 8)]

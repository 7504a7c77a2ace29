"""What is told of a run's epochs: a line each, without a flood, and all of them in the history."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from nodes.reports.notebook import echo_for_notebooks, result_as_html
from paramserver.base.wording import echo
from paramserver.status.epochs import EpochLines, EpochResult
from paramserver.training.events.event_log import EVENTS_FILE, EventLog
from paramserver.training.events.history import History, earlier_epochs
from paramserver.training.events.progress_lines import ProgressLines
from paramserver.training.result import Result
from tests.harness.run_states import state


def end(epoch: int, seconds: float, accuracy: float | None = 0.9) -> dict[str, Any]:
    """An epoch's end as the scheduler tells it."""
    return {
        "epoch": epoch,
        "steps": 45 * epoch,
        "examples": 1438 * epoch,
        "metrics": {"loss": 1.0 / epoch, **({"accuracy": accuracy} if accuracy else {})},
        "pretraining": None,
        "learning_rate": 0.05,
        "seconds": seconds,
    }


def validation(epoch: int) -> dict[str, Any]:
    """A validation as the scheduler tells it."""
    return {
        "epoch": epoch,
        "steps": 45 * epoch,
        "metrics": {"loss": 0.5, "accuracy": 0.8},
        "best": epoch == 1,
    }


def test_an_epoch_is_one_line_once_it_is_validated() -> None:
    lines, now = EpochLines(), 100.0
    first = {"epochs": 1, "total_epochs": 2, "epoch_ends": [end(1, 1.25)]}
    assert lines.news(state(phase="validate", **first), now) == []
    assert lines.news(state(phase="validate", **first, validations=[validation(1)]), now + 1) == [
        "epoch 1/2  loss 1.0000  accuracy 0.9000  val_loss 0.5000  val_accuracy 0.8000  1.2 s"
    ]
    assert lines.news(state(**first, validations=[validation(1)]), now + 2) == []


def test_a_regression_has_no_accuracy_in_its_lines() -> None:
    ends = [end(1, 1.25, accuracy=None)]
    assert EpochLines().news(state(total_epochs=2, epoch_ends=ends), 0.0) == [
        "epoch 1/2  step 45  loss 1.0000  1.2 s"
    ]


@pytest.mark.parametrize("how", ["it goes on to evaluate", "it ends at once"])
def test_hundreds_of_short_epochs_are_a_few_lines_with_the_last(how: str) -> None:
    lines: list[str] = []
    clock = [0.0]
    progress = ProgressLines(lines.append, lambda: clock[0])
    for look in range(1, 31):  # ten looks a second, ten epochs each
        clock[0] = look / 10
        ends = [end(epoch, epoch / 100) for epoch in range(max(10 * look - 63, 1), 10 * look + 1)]
        progress(state(epochs=10 * look, total_epochs=302, epoch_ends=ends))
    ends = [*ends[2:], end(301, 3.01), end(302, 3.02)]
    if how == "it goes on to evaluate":
        progress(state(epochs=302, total_epochs=302, epoch_ends=ends, phase="evaluate"))
    else:
        progress(state(epochs=302, total_epochs=302, epoch_ends=ends))
        progress.end(Result("x", "x"))
    epochs = [line.split()[1] for line in lines if line.startswith("epoch")]
    assert epochs == ["10/302", "60/302", "110/302", "160/302", "210/302", "260/302", "302/302"]


def test_epochs_that_ended_while_the_run_was_out_of_reach_are_told() -> None:
    lines = EpochLines()
    assert len(lines.news(state(epoch_ends=[end(1, 5.0)]), 5.0)) == 1
    ends = [end(epoch, 5.0 * epoch) for epoch in (1, 2, 3, 4)]
    assert [line.split()[1] for line in lines.news(state(epoch_ends=ends), 21.0)] == [
        "2/30",
        "3/30",
        "4/30",
    ]


def test_the_history_has_a_column_for_each_figure() -> None:
    history = History()
    assert history.columns() == {"epoch": [], "step": [], "loss": [], "seconds": []}
    history(state(epoch_ends=[end(1, 1.0)], validations=[validation(1)]))
    history(state(epoch_ends=[end(1, 1.0), end(2, 2.5)], validations=[validation(1)]))
    assert history.columns() == {
        "epoch": [1, 2],
        "step": [45, 90],
        "loss": [1.0, 0.5],
        "accuracy": [0.9, 0.9],
        "val_loss": [0.5, None],
        "val_accuracy": [0.8, None],
        "seconds": [1.0, 2.5],
    }


def test_epochs_that_a_later_attempt_trains_again_count_once() -> None:
    history, lines = History(), EpochLines()
    for attempt, epochs in ((1, (1, 2, 3)), (2, (2,)), (2, (2, 3, 4))):
        seen = state(attempt=attempt, epoch_ends=[end(epoch, attempt) for epoch in epochs])
        history(seen)
        lines.news(seen, 100.0 * attempt)
    columns = history.columns()
    assert columns["epoch"] == [1, 2, 3, 4]
    assert columns["seconds"] == [1, 2, 2, 2]


def test_a_resumed_run_has_the_epochs_of_its_earlier_attempts(tmp_path: Path) -> None:
    assert earlier_epochs(tmp_path, 3) == []
    with EventLog(tmp_path / EVENTS_FILE) as events:
        for attempt, loss in ((1, 0.5), (2, 0.25)):
            ends = [
                {**end(epoch, 1.5 * epoch), "metrics": {"loss": loss}}
                for epoch in (attempt, attempt + 1)
            ]
            events(state(attempt=attempt, epoch_ends=ends, validations=[validation(attempt)]))
    with (tmp_path / EVENTS_FILE).open("a") as file:
        file.write('[]\n{"kind": "epoch"}\n{"kind": "epoch", "epo')
    found = earlier_epochs(tmp_path, 2)
    assert found == [
        EpochResult(1, 45, {"loss": 0.5, "val_loss": 0.5, "val_accuracy": 0.8}, pytest.approx(1.5)),
        EpochResult(
            2, 90, {"loss": 0.25, "val_loss": 0.5, "val_accuracy": 0.8}, pytest.approx(3.0)
        ),
    ]


def test_epochs_of_pretraining_name_their_layer(tmp_path: Path) -> None:
    layer = {
        "pretraining": "layer 1 of 1 (rbm 4-3)",
        "metrics": {"loss": 1.0, "pseudo_likelihood": -2.5},
    }
    told = state(epoch_ends=[{**end(1, 1.0, None), **layer}, end(2, 2.0)])
    history = History()
    history(told)
    columns = history.columns()
    assert columns["pretraining"] == [layer["pretraining"], None]
    assert columns["pseudo_likelihood"] == [-2.5, None]
    with EventLog(tmp_path / EVENTS_FILE) as events:
        events(told)
    assert History(earlier_epochs(tmp_path, 2)).columns() == columns
    (line,) = EpochLines().news(state(epoch_ends=told["epoch_ends"][:1]), 0.0)
    text = (
        "pretraining layer 1 of 1 (rbm 4-3): reconstruction error 1.0000, pseudo_likelihood -2.5000"
    )
    assert line == f"epoch 1/30  {text}  1.0 s"


def test_a_notebook_shows_figures_and_curves_and_no_code_of_others() -> None:
    evil = "<script>alert('x')</script>"
    history = History()
    history(state(epoch_ends=[end(1, 1.0), end(2, 2.0)], validations=[validation(1)]))
    result = Result(evil, evil, status="failed", error=evil, device=evil, output=evil,
                    stopped_because=evil, metrics={"r2": 0.97}, history=history.columns())  # fmt: skip
    shown = result_as_html(result)
    assert "<script" not in shown
    assert "&lt;script&gt;" in shown
    assert "0.9700" in shown
    assert shown.count("<polyline") == 2
    assert "nan" not in result_as_html(
        Result("x", "x", history={"epoch": [1, 2], "loss": [float("nan")] * 2, "seconds": [0, 0]})
    )


def test_a_notebook_shows_no_line_as_an_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with echo_for_notebooks():
        echo("in a terminal")
    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    with echo_for_notebooks():
        echo("in a notebook")
    assert capsys.readouterr() == ("in a notebook\n", "in a terminal\n")

"""Curves reach a writer, and a writer that fails or hangs costs only a warning."""

from __future__ import annotations

import posixpath
import re
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import paramserver
from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import ConfigurationError, NotReady
from paramserver.monitor.tracking.curves import Curves, Points
from paramserver.monitor.tracking.mlflow_writer import metric_key
from paramserver.monitor.tracking.tracker import Tracker
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.run_states import epoch_end, state, validation_end

DONE = Result("run", "recipe", status="done", steps=90, metrics={"loss": 0.25, "classes": []})


class Recorder:
    name = "Recorder"

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error
        self.points: list[Points] = []
        self.entered, self.may_write, self.finished = (threading.Event() for _ in range(3))

    def write(self, batch: Sequence[Points]) -> None:
        self.entered.set()
        assert self.may_write.wait(60)
        if self.error is not None:
            raise self.error
        self.points += batch

    def finish(self, status: str) -> None:
        self.status = status
        self.finished.set()
        if self.error is not None:
            raise self.error


def track(writer: Recorder) -> list[str]:
    """Pass a short run to a writer, and return the warnings."""
    writer.may_write.set()
    warnings: list[str] = []
    tracker = Tracker(writer, warnings.append)
    stream = EventStream(tracker)
    events = epoch_end(1, pretraining="rbm"), epoch_end(2), validation_end(2)
    stream(state(*events, steps=90))
    stream.end(DONE)
    tracker.close()
    return warnings


def test_curves_reach_the_writer() -> None:
    writer = Recorder()
    assert track(writer) == []
    losses = [
        (points.step, name, value)
        for points in writer.points
        for name, value in points.values.items()
        if name.endswith("loss")
    ]
    assert losses == [
        (45, "pretraining/rbm/train/loss", 1.0),
        (90, "train/loss", 0.5),
        (90, "validation/loss", 0.5),
        (90, "recent/loss", 0.12344),
        (90, "test/loss", 0.25),
    ]
    assert writer.status == "done"


def test_repeated_epoch_rewinds_the_curves() -> None:
    curves = Curves()
    events: list[Any] = [epoch_end(epoch) for epoch in (1, 2, 3, 2, 3)]
    found: list[Any] = [curves.points(event, 0.0) for event in events]
    assert [points.rewinds for points in found] == [False, False, False, True, False]


def test_failing_writer_costs_one_warning_without_its_password() -> None:
    (warning,) = track(Recorder(RuntimeError("no route to\nhttps://me:se@cret@host/api")))
    assert warning.endswith(": no route to https://host/api")


@pytest.mark.parametrize(("epochs", "problem"), [(2, "did not finish"), (9, "too slow")])
def test_hung_writer_blocks_neither_the_events_nor_the_end(epochs: int, problem: str) -> None:
    writer = Recorder()
    warnings = list[str]()
    tracker: Any = Tracker(writer, warnings.append, limit=3)
    tracker(epoch_end(1))
    assert writer.entered.wait(60)
    for epoch in range(2, epochs + 1):
        tracker(epoch_end(epoch))
    tracker.close(timeout=0)
    (warning,) = warnings
    assert problem in warning
    writer.may_write.set()
    assert writer.finished.wait(60)
    assert len(writer.points) == min(epochs, 4)


@pytest.mark.parametrize(
    ("key", "module"), [("mlflow", "mlflow"), ("tensorboard", "tensorboard.compat.proto.event_pb2")]
)
def test_missing_extra_is_one_line_before_training(
    key: str, module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, module, None)
    given: dict[str, Any] = {f"tracking__{key}": "curves"}
    with pytest.raises(NotReady) as caught:
        paramserver.Runner("iris", **given).setup()
    assert (
        str(caught.value)
        == f'tracking.{key} requires {key}: pip install ".[{key}]" in your clone of paramserver'
    )
    assert not list(tmp_path.glob("runs/*"))


def test_tracking_keys_are_not_in_the_model_and_take_no_url() -> None:
    recipe = load_recipe("iris", sets=["tracking.tensorboard=logs", "tracking.mlflow="]).config
    assert (recipe.tracking.tensorboard, recipe.tracking.mlflow) == (Path.cwd() / "logs", None)
    assert recipe.dump_for_model() == load_recipe("iris").config.dump_for_model()
    with pytest.raises(ConfigurationError, match="MLFLOW_TRACKING_URI") as caught:
        load_recipe("iris", sets=["tracking.mlflow=https://me:password@host"])
    assert "password" not in str(caught.value)


def test_any_name_gets_its_own_key_within_the_rules_of_mlflow() -> None:
    names = ["top_1", "准确率", "top@1", "top#1", "a//b", "a/b/", "../..", "x" * 300, "x" * 301]
    keys = [metric_key(f"train/{name}") for name in names]
    assert keys[:2] == ["train/top_1", "train/准确率"]
    assert len(set(keys)) == len(names)
    for key in keys:
        assert re.fullmatch(r"[/\w.\- ]{1,250}", key)
        assert posixpath.normpath(key) == key

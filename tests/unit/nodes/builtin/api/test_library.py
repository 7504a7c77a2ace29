"""How `paramserver.train` handles its arguments before starting a run."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import nodes
import paramserver
from nodes.builtin.api import library
from nodes.builtin.api.arguments import _as_document
from nodes.builtin.data import load_dataset
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.models.file import MODEL_FILE
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError
from paramserver.errors import ConfigurationError, UserError
from paramserver.training.result import Result


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"lable": "price"}, "paramserver.train: no argument lable (did you mean label?)"),
        (
            {"epochs": 3, "train__epochs": 4},
            "train.epochs: given twice, as 3 and as 4: give it once",
        ),
        ({"epoch": 3}, "paramserver.train: no argument epoch (did you mean epochs?)"),
        ({"outptu": "run"}, "paramserver.train: no argument outptu (did you mean output?)"),
        (
            {"data__lable": 1},
            "paramserver.train: no argument data__lable (did you mean data__label?)",
        ),
        ({"epochs": 0}, "paramserver.train: train.epochs: must be positive, not 0"),
    ],
)
def test_invalid_override_gives_a_one_line_error(
    given: dict[str, object], line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError) as caught:
        nodes.train("digits", progress=False, **given)  # type: ignore[arg-type]
    assert str(caught.value) == line
    assert not list(tmp_path.glob("runs/*")), "a rejected call creates no directory"


def test_user_written_recipe_is_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "recipe.toml"
    recipe = load_recipe("digits", environ={}).config
    for run in ("first", "second"):
        with TrainingSession(Result(run=run, recipe="digits"), output=tmp_path) as session:
            session._write_recipe(recipe)
            assert path.read_text().startswith(f"# The recipe of run {run}.\n")
            assert load_recipe(path, environ={}).config == recipe
            if run == "first":
                session.lock.keep()  # it failed, and left no model
    path.write_text("# mine\n")
    with TrainingSession(Result(run="third", recipe="digits"), output=tmp_path) as session:
        session._write_recipe(recipe)
    assert path.read_text() == "# mine\n"


def test_override_recomputes_dependent_defaults() -> None:
    recipe = load_recipe("digits", sets=["cluster.timeout=5"], environ={}).config
    document = _as_document(recipe, {"cluster.timeout": 1})
    loaded = load_recipe(document, flags={"cluster.timeout": 1}, environ={}).config
    assert loaded.cluster.session_timeout == 0.4


def test_output_path_expands_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / MODEL_FILE).touch()
    with pytest.raises(UserError, match=f"{tmp_path}/run holds another run"):
        nodes.train("digits", progress=False, output="~/run")
    assert not (tmp_path / "~").exists()


X = np.random.default_rng(2).normal(size=(60, 3))
LABELS = np.arange(60) % 3


@pytest.mark.parametrize(
    ("x", "y", "task"),
    [
        (X, LABELS, "classification"),
        (X, LABELS.astype(str), "classification"),
        (X, X[:, 0], "regression"),
        (X, X[:, :2], "regression"),
        (X, np.arange(60), "regression"),
        (X.reshape(60, 3, 1), np.arange(60) // 2, "classification"),
    ],
)
def test_arrays_without_a_recipe_get_a_network(
    x: Any, y: Any, task: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepared: list[Any] = []
    monkeypatch.setattr(
        TrainingSession, "prepare", lambda _, recipe, schema=None: prepared.append(recipe)
    )
    monkeypatch.setattr(library, "run_in_thread", lambda *_: None)
    nodes.train(data=(x, y), epochs=3, progress=False, output="one")
    nodes.train((x, y), epochs=3, progress=False, output="two")
    for recipe in prepared:
        assert (recipe.name, recipe.data.task, recipe.train.epochs) == ("data", task, 3)
        assert [layer.units for layer in recipe.model.layers] == [64, 64, None]
    assert len(prepared) == 2


@pytest.mark.parametrize(
    ("given", "data", "line"),
    [
        ((), None, r"give a recipe, a file of data, or data=\(x, y\)"),
        (((X, LABELS),), (X, LABELS), "data was passed both"),
        ((X,), None, r"a data frame, \(x, y\) or Dataset\), not ndarray"),
        (((X,),), None, "not tuple of 1"),
    ],
)
def test_invalid_recipe_or_data_is_rejected(
    given: tuple[Any, ...], data: Any, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match=line):
        nodes.train(*given, data=data, progress=False)
    assert not list(tmp_path.glob("runs/*"))


def test_data_frames_are_trained_on_as_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    prepared: list[Any] = []
    monkeypatch.setattr(
        TrainingSession,
        "prepare",
        lambda _, recipe, schema=None: prepared.append(load_dataset(recipe.data)),
    )
    monkeypatch.setattr(library, "run_in_thread", lambda *_: None)
    frame = pd.DataFrame({"heat": X[:, 0], "site": list("nsw") * 20, "state": list("aab") * 20})
    frame.index = frame.index[::-1]
    frame.to_csv("pumps.csv", index=False)
    x = frame.drop(columns="state")
    y = frame.state
    for data in ("pumps.csv", frame, (x, y), pa.Table.from_pandas(frame, preserve_index=False)):
        nodes.train(data, progress=False)
    assert len({data.fingerprint() for data in prepared}) == 1
    nodes.train((x, X[:, :2], x[["site", "heat"]], X[:, :2]), progress=False)
    assert (prepared[-1].outputs, len(prepared[-1].test)) == (2, 60)
    nodes.train((x, LABELS.astype(str)), progress=False)
    assert prepared[-1].schema.text_labels
    for data, message in (
        ((frame, y), "'state' is also a column of x"),
        ((x.assign(label=y), y.rename("label")), "'label' is also a column of x"),
        ((x, y[1:]), "y has 59 rows"),
    ):
        with pytest.raises(DataError, match=message):
            nodes.train(data, progress=False)


def test_peers_are_refused_in_an_existing_cluster(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"cluster\.min_workers"):
        paramserver.train("iris", peers=2, join="127.0.0.1:1", output=tmp_path / "run")

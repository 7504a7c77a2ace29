"""Recipes inferred from a data file."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.readers.tabular import database
from nodes.builtin.recipe.config import Recipe, TrainConfig
from nodes.builtin.recipe.dense_defaults import DataSize, default_model, default_training
from nodes.builtin.recipe.loading import load_recipe, recipe_name
from nodes.errors import DataError
from nodes.run import progress_bar as progress
from paramserver.errors import ConfigurationError
from tests.harness.cluster import plan_of, recipe_of
from tests.harness.images import write_shapes

PEOPLE = "id,name,sex,age,fare,survived\n" + "".join(
    f"{i + 1},Person {i},{'mf'[i % 2]},{'' if i % 9 == 4 else 20 + i % 50},{i * 1.5},{i % 2}\n"
    for i in range(200)
)


def infer(directory: Path, text: str = PEOPLE, name: str = "people.csv", **flags: object) -> Recipe:
    (directory / name).write_text(text)
    given = {key.replace("__", "."): value for key, value in flags.items()}
    return load_recipe(directory / name, flags=given, environ={}).config


def test_data_keys_are_inferred_from_a_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe = infer(tmp_path)
    data = recipe.data
    assert (recipe.name, data.path) == ("people", tmp_path / "people.csv")
    assert (data.label, data.task) == ("survived", "classification")
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 1
    assert (
        "classification of column 'survived' (the last column; --label selects another)" in lines[0]
    )
    assert "--set data.task=regression predicts numbers" in lines[0]
    assert list(load_dataset(data).schema.tabular.columns) == [
        "sex",
        "age",
        "fare",
    ]
    assert "left out: columns 'id', 'name' look like IDs" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("label", "task"),
    [
        ("fare", "regression"),  # fractions
        ("age", "regression"),  # 50 distinct numbers
        ("sex", "classification"),
        (-1, "classification"),
    ],
)
def test_task_is_inferred_from_the_label(tmp_path: Path, label: str | int, task: str) -> None:
    assert infer(tmp_path, data__label=label, data__missing="drop").data.task == task


@pytest.mark.parametrize(("distinct", "task"), [(3, "classification"), (40, "regression")])
def test_task_of_a_table_that_is_sorted_by_its_label(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, distinct: int, task: str
) -> None:
    monkeypatch.setattr(database, "BATCH_BYTES", 1)
    monkeypatch.setattr(database, "FETCH_ROWS", 100)
    rows = "".join(f"{i / 7:.2f},{i * distinct // 1000}\n" for i in range(1000))
    assert infer(tmp_path, f"size,count\n{rows}").data.task == task


@pytest.mark.parametrize(("label", "odd"), [("{}", "90+"), ('"${},500"', "$1,500")])
def test_malformed_numeric_label_is_rejected(tmp_path: Path, label: str, odd: str) -> None:
    rows = "".join(f"{i / 7:.2f},{label.format(i % 80 + 1)}\n" for i in range(200))
    text = f"size,age\n{rows}1,90+\n"
    with pytest.raises(DataError) as caught:
        infer(tmp_path, text)
    assert f"column 'age' is {odd!r}, not a number" in str(caught.value)
    assert str(caught.value).endswith("to predict classes, --set data.task=classification")
    assert infer(tmp_path, text, data__task="classification").data.task == "classification"


def test_user_keys_override_inference(tmp_path: Path) -> None:
    flags = {"data__label": "age", "data__task": "classification", "data__missing": "drop"}
    recipe = infer(tmp_path, **flags, data__drop="name", train__epochs=7)
    assert (recipe.data.task, recipe.data.missing) == ("classification", "drop")
    assert recipe.train.epochs == 7


def test_a_table_may_have_any_suffix(tmp_path: Path) -> None:
    assert infer(tmp_path, name="adult.data").data.kind == "csv"
    with pytest.raises(ConfigurationError, match=r"not a recipe, add --set data\.source=csv"):
        infer(tmp_path, name="adult.test")
    sets = ["data.source=csv"]
    data = load_recipe(tmp_path / "adult.test", sets=sets, environ={}).config.data
    assert (data.path, data.label) == (tmp_path / "adult.test", "survived")


def test_larger_tables_get_fewer_epochs_and_larger_batches(tmp_path: Path) -> None:
    rows = [f"{i * 0.37 % 1:.3f},{i % 2}\n" for i in range(20_000)]
    small, large = (infer(tmp_path, "".join(rows[:count])).train for count in (50, 20_000))
    assert small.epochs > large.epochs
    assert small.batch_size < large.batch_size


def test_recipe_is_inferred_for_npz(tmp_path: Path) -> None:
    np.savez(tmp_path / "mine.npz", x=np.arange(60.0).reshape(20, 3), y=np.arange(20) % 2)
    recipe = load_recipe(tmp_path / "mine.npz", environ={}).config
    assert (recipe.data.kind, recipe.name) == ("npz", "mine")


@pytest.mark.parametrize(
    ("source", "title"),
    [("digits", "digits"), ("a/b.toml", "b"), ("a/b.csv", "b"), ("a/b.csv.gz", "b")],
)
def test_recipe_name_defaults_to_file_name(source: str, title: str) -> None:
    assert recipe_name(source) == title


def test_name_key_overrides_file_name(tmp_path: Path) -> None:
    path = tmp_path / "recipe.toml"
    path.write_text('name = "pumps"\n')
    assert recipe_name(path) == "pumps"
    path.write_text("name = ")
    assert recipe_name(path) == "recipe", "the error is reported when the recipe is loaded"


def test_image_directory_path_expands_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    write_shapes(tmp_path / "photos", 2)
    assert load_recipe("~/photos", environ={}).config.data.path == tmp_path / "photos"
    assert recipe_name("~/photos") == "photos"


def test_paths_under_data_root_stay_relative(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / "root"
    other = tmp_path / "other"
    write_shapes(root / "photos", 2)
    (root / "people.csv").write_text(PEOPLE)
    other.mkdir()
    images = tmp_path / "images.toml"
    images.write_text('[data]\npath = "photos"\n')
    for directory, given in [(other, root), (root, root), (root, ".")]:
        monkeypatch.chdir(directory)
        environ = {"PARAMSERVER_DATA": str(given)}
        for source, name in [("people.csv", "people.csv"), (images, "photos")]:
            data = load_recipe(source, environ=environ).config.data
            assert (data.path, data.root) == (Path(name), root)
    (other / "people.csv").write_text(PEOPLE)
    monkeypatch.chdir(other)
    data = load_recipe("people.csv", environ={"PARAMSERVER_DATA": str(root)}).config.data
    assert data.path == other / "people.csv", "the current directory takes precedence"


def numbers(rows: int) -> str:
    return "x,y\n" + "".join(f"{i * 0.37 % 1:.3f},{i % 2}\n" for i in range(rows))


def test_early_stopping_needs_enough_validation_rows(tmp_path: Path) -> None:
    recipe = infer(tmp_path, numbers(400), early_stopping__patience=3)
    assert recipe.data.validation == 0.1
    assert (recipe.early_stopping.patience, recipe.early_stopping.restore_best) == (3, True)
    without = [infer(tmp_path, numbers(rows)) for rows in (4, 100)]
    without.append(infer(tmp_path, numbers(400), data__validation=0.0))
    without.append(infer(tmp_path, numbers(400), train__solver="lbfgs"))
    for recipe in without:
        stopping = recipe.early_stopping
        assert (recipe.data.validation, stopping.patience, stopping.restore_best) == (
            0,
            None,
            False,
        )


def test_a_recipe_without_a_model_keeps_its_own_sections(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(numbers(400))
    document = {
        "data": {"path": str(tmp_path / "a.csv")},
        "train": {"epochs": 7, "batch_size": 32},
        "early_stopping": {"patience": 2},
    }
    recipe = load_recipe(document, environ={}).config
    assert recipe.early_stopping.patience == 2
    assert recipe.train.learning_rate.steps == 7 * 288 // 32, "the schedule ends with the run"


def test_fine_tuning_keeps_the_layers_of_the_model(tmp_path: Path) -> None:
    task = plan_of(recipe_of(model__layers=[{"units": 5}, {"units": 10}])).task
    task.save(tmp_path / "m.safetensors", task.model.initial_weights(0), {})
    recipe = infer(tmp_path, numbers(50), model__weights=str(tmp_path / "m.safetensors"))
    assert [layer.units for layer in recipe.model.layers] == [5, None]


def test_defaults_scale_with_the_data() -> None:
    def choose(rows: int, features: int, norm: float) -> dict[str, Any]:
        size = DataSize(rows, features, 2, norm, "classification")
        return default_model(size) | default_training(size, TrainConfig(), own_model=False)

    tiny = choose(20, 4, 3)
    huge = choose(50_000_000, 30, 24)
    wide = choose(9000, 1 << 17, 4)
    assert tiny["learning_rate"]["steps"] >= 400
    assert (huge["epochs"], huge["batch_size"]) == (2, 1024)
    assert huge["l1"] < wide["l1"] < tiny["l1"]
    assert huge["learning_rate"]["start"] < wide["learning_rate"]["start"]
    assert wide["layers"] == [{"units": 64}, {"type": "dropout", "rate": 0.2}, {}]


def test_preparing_shows_progress_but_holds_back_notes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "DELAY", 0)
    monkeypatch.setattr(progress, "LINE_INTERVAL", -1)
    infer(tmp_path)
    printed = capsys.readouterr().err
    assert "preparing people: 100%" in printed
    assert "left out" not in printed


def test_a_target_that_the_first_rows_hide_is_not_taken_for_classes(tmp_path: Path) -> None:
    for part in range(30):
        (tmp_path / f"part-{part}.csv").write_text(f"a,y\n0.5,{part}\n1.5,0\n")
    with pytest.raises(DataError, match="30 distinct numbers"):
        load_recipe(tmp_path / "*.csv", environ={})


def test_asynchronous_workers_get_the_recipe_of_one_worker(tmp_path: Path) -> None:
    alone = infer(tmp_path, consistency="asp")
    many = infer(tmp_path, consistency="asp", cluster__workers=8)
    assert (many.train, many.early_stopping) == (alone.train, alone.early_stopping)

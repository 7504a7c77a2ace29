"""Fine-tuning on a table matches columns, categories, vocabularies and classes by name."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import nodes
from nodes.builtin.data import DataConfig, Dataset, Schema, load_dataset
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import read_pretrained, write_model
from nodes.builtin.models.warm_start import warm_start
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError, ModelError
from paramserver.errors import ConfigurationError
from tests.harness.tables import build_model, csv_text, feature_names, load_text

NETWORK = {"layers": [{"units": 5, "activation": "tanh"}, {}]}


def pumps(
    seed: int, sites: list[str], states: list[str], words: str = "abcdefgh"
) -> dict[str, Any]:
    rng = np.random.default_rng(seed)
    return {
        "heat": rng.normal(seed, 1, 120).round(3),
        "load": rng.normal(50, 10 + seed, 120).round(3),
        "site": rng.choice(sites, 120),
        "note": [" ".join(rng.choice([3 * w for w in words], 6)) for _ in range(120)],
        "state": rng.choice(states, 120),
    }


@pytest.fixture
def base(tmp_path: Path) -> TrainedModel:
    return build_model(tmp_path, csv_text(pumps(0, ["north", "south", "west"], ["b", "c", "d"])))


def start(
    base: TrainedModel, table: dict[str, Any], network: Any = NETWORK, **keys: Any
) -> tuple[TrainedModel, Dataset, str]:
    """Return the model with which fine-tuning would begin, its data, and the log line."""
    path = base.path.with_name("later.csv")
    path.write_text(csv_text(table))
    document = {
        "data": {"path": str(path), **keys},
        "model": {**network, "weights": str(base.path)},
    }
    data = load_dataset(load_recipe(document, environ={}).config.data, read_pretrained(base.path))
    model = Model.for_dataset(ModelConfig.model_validate(network), data)
    weights = model.initial_weights(9)
    line, _ = warm_start(model, base.path, weights, data.schema)
    write_model(path.with_suffix(".safetensors"), weights, model, data.schema, "{}")
    return nodes.load(path.with_suffix(".safetensors")), data, line


def test_reordered_columns_and_fewer_categories_and_classes(base: TrainedModel) -> None:
    later = dict(reversed(pumps(1, ["south", "west"], ["d"], "cdefgh").items()))
    tuned, _, line = start(base, later)
    assert tuned.class_names == base.class_names
    assert "randomly initialized: none" in line
    rows = pumps(2, ["north", "south", "west"], ["b"])
    np.testing.assert_allclose(tuned.predict(rows), base.predict(rows), atol=1e-6)


def test_new_columns_categories_words_and_classes(
    base: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    later = {"age": np.arange(120) * 0.7, **pumps(1, ["east", "west"], ["a", "c"], "abcdxyz")}
    tuned, data, line = start(base, later)
    assert "new columns: 'age'" in capsys.readouterr().err
    assert (tuned.class_names, line.endswith("new classes: 'a'")) == (("b", "c", "d", "a"), True)
    assert {"age", "site=east", "site=north", "note:2=xxx", "note=hhh"} < {
        *feature_names(data.schema)
    }
    rows = {**pumps(2, ["north", "east"], ["b"]), "age": later["age"], "note": ["aaa xxx"] * 120}
    np.testing.assert_allclose(
        tuned.compute_outputs(rows)[:, :3], base.compute_outputs(rows), atol=1e-6
    )
    # Resuming prepares the data from the checkpoint's schema.
    path = base.path.with_name("later.csv")
    resumed = load_text(path, csv_text(later), Pretrained(tuned.schema), label="state")
    assert resumed.fingerprint() == data.fingerprint()


def test_absent_columns_are_refused_unless_dropped(base: TrainedModel) -> None:
    later = pumps(1, ["west"], ["b", "c"])
    del later["heat"]
    with pytest.raises(DataError, match=r"lacks columns .* 'heat'.* data.drop=heat"):
        start(base, later)
    tuned, data, _ = start(base, later, drop=["heat"])
    path = base.path.with_name("later.csv")
    own = Pretrained(tuned.schema)
    assert load_text(path, csv_text(later), own, drop=["heat"]).fingerprint() == data.fingerprint()


def test_only_columns_whose_steps_changed_are_fitted_anew(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [{"type": "standardize", "columns": ["heat"]}]
    base = build_model(tmp_path, csv_text(pumps(0, ["west", "east"], ["b", "c"])), pipeline=steps)
    later = pumps(1, ["west"], ["b", "c"])
    later["heat"] *= 1000
    later["load"] *= 1000
    start(base, later)
    assert "far outside the training range" in capsys.readouterr().err
    _, data, _ = start(base, later, pipeline=[{"type": "standardize", "columns": ["heat", "load"]}])
    assert "differ from those of model.weights: 'load'\n" in capsys.readouterr().err
    spread = dict(zip(feature_names(data.schema), data.train.features().std(axis=0), strict=True))
    assert (spread["load"], spread["heat"] > 100) == (pytest.approx(1, 1e-3), True)


def test_columns_that_were_left_out_stay_out_until_the_user_selects_anew(tmp_path: Path) -> None:
    first = {"batch": [7] * 120, **pumps(0, ["west", "east"], ["b", "c"])}
    base = build_model(tmp_path, csv_text(first), drop=[1], split_by_time="load")
    later = dict(reversed({**first, "batch": np.arange(120) % 9}.items()))
    for table in (later, {name: later[name] for name in later if name != "heat"}):
        assert feature_names(start(base, table)[1].schema) == feature_names(base.schema)
    assert {"heat", "batch"} < {*feature_names(start(base, later, drop=[])[1].schema)}
    flags = {"model.weights": str(base.path)}
    recipe = load_recipe(tmp_path / "later.csv", flags=flags, environ={}).config
    assert (recipe.data.label, recipe.data.split_by_time) == ("state", "load")


def test_new_data_may_lack_the_column_to_split_by(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = pumps(0, ["west", "east"], ["b", "c"])
    base = build_model(tmp_path, csv_text({"pump": range(120), **table}), split_by_group="pump")
    start(base, table)
    assert "data.split_by_group of model.weights is ignored" in capsys.readouterr().err
    with pytest.raises(DataError, match="no column named 'plant'"):
        start(base, table, split_by_group="plant")


def test_the_query_of_a_model_must_be_repeated(tmp_path: Path) -> None:
    table = pumps(0, ["west"], ["b", "c"])
    sql = "SELECT 2 * heat AS heat, state FROM data"
    base = build_model(tmp_path, csv_text(table), sql=sql)
    with pytest.raises(ConfigurationError, match=re.escape(f"--set 'data.sql={sql}'")):
        start(base, table)
    assert feature_names(start(base, table, sql=sql)[1].schema) == ["heat"]


def test_a_model_of_arrays_reads_columns_by_position(tmp_path: Path) -> None:
    table = pumps(0, ["west"], ["b", "c"])
    x = np.stack([table["heat"], table["load"]], axis=1)
    np.savez(tmp_path / "old.npz", x=x, y=table["state"])
    data = load_dataset(DataConfig(path=tmp_path / "old.npz"))
    file = tmp_path / "old.safetensors"
    model = Model.for_dataset(ModelConfig.model_validate(NETWORK), data)
    write_model(file, model.initial_weights(0), model, data.schema, "{}")
    base = nodes.load(file)
    tuned, _, _ = start(base, {"a": x[:, 0] + 9, "b": x[:, 1] * 3, "state": ["c"] * 120})
    np.testing.assert_allclose(tuned.predict(x), base.predict(x), atol=1e-6)


def test_named_inputs_get_the_columns_of_their_names(tmp_path: Path) -> None:
    layers = [{"type": "concatenate", "inputs": ["user", "item"]}, {}]
    network = {"inputs": {"user": [1], "item": [1]}, "layers": layers}
    file = tmp_path / "old"
    model = Model(ModelConfig.model_validate(network), (2,), 2)
    recipe = json.dumps({"data": {"example_shape": [2], **DataConfig.UNSCALED}})
    write_model(file, model.initial_weights(0), model, Schema("classification", (2,), 2), recipe)
    base = nodes.load(file)
    table = {"item": range(20), "user": range(20, 40), "y": [0, 1] * 10}
    tuned, _, _ = start(base, table, network)
    rows = {"item": [1.0], "user": [2.0]}
    np.testing.assert_allclose(tuned.predict(rows), base.predict(rows), atol=1e-6)


def test_other_classes_get_a_new_output_layer_if_the_user_asks(base: TrainedModel) -> None:
    later = pumps(1, ["west", "south"], ["x", "y", "z"])
    assert start(base, later)[0].class_names == tuple("bcdxyz")
    tuned, _, line = start(base, later, classes=3)
    assert tuned.class_names == ("x", "y", "z")
    assert "randomly initialized: layer 1;" in line


def test_layers_that_read_features_by_position_are_refused(base: TrainedModel) -> None:
    with pytest.raises(ModelError, match="layer 0 reads them by position"):
        start(base, pumps(1, ["east"], ["b", "c"]), {"layers": [{"type": "layer_norm"}, {}]})


def test_drop_step_removes_an_inherited_column(base: TrainedModel) -> None:
    steps = [{"type": "drop", "columns": ["heat"]}]
    _, data, _ = start(base, pumps(1, ["west"], ["b"]), pipeline=steps)
    assert {"heat", "load"} & {*feature_names(data.schema)} == {"load"}


def test_features_of_a_dense_layer_without_bias_are_matched_by_name(base: TrainedModel) -> None:
    later = dict(reversed(pumps(1, ["west", "south"], ["b", "c"]).items()))
    with_bias, _, _ = start(base, later)
    without, _, line = start(base, later, {"layers": [{"units": 5, "bias": False}, {}]})
    assert "randomly initialized: none" in line
    weight = without.model.layout[0].span
    np.testing.assert_array_equal(without.weights[weight], with_bias.weights[weight])


@pytest.mark.parametrize(("old", "new"), [("label", "load"), ("load", "label")])
def test_a_column_named_label_is_not_every_label(tmp_path: Path, old: str, new: str) -> None:
    table = pumps(0, ["west", "east"], ["b", "c"])
    table["label"] = table.pop("state")
    tasks = {"label": "classification", "load": "regression"}
    base = build_model(tmp_path, csv_text(table), label=old, task=tasks[old])
    flags = {"model.weights": str(base.path), "data.label": new}
    assert (
        load_recipe(tmp_path / "train.csv", flags=flags, environ={}).config.data.task == tasks[new]
    )


def test_an_indicator_matrix_has_the_classes_of_the_model(tmp_path: Path) -> None:
    x = np.arange(40) / 7
    table = {"x": x, "1": 1 * (x > 2), "2": 1 * (x > 4)}
    base = build_model(tmp_path, csv_text(table), label=["1", "2"], task="multilabel", header=True)
    rows = "".join(json.dumps({"x": one, "label": [1, 0]}) + "\n" for one in x)
    keys = {"label": "label", "task": "multilabel"}
    data = load_text(tmp_path / "later.jsonl", rows, read_pretrained(base.path), **keys)
    assert data.class_names == ("1", "2")


def test_sample_weights_are_inherited_unless_dropped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plain = pumps(0, ["west", "east"], ["b", "c"])
    table = {"w": [1, 9] * 60, **plain}
    base = build_model(tmp_path, csv_text(table), sample_weight="w")
    assert start(base, table)[1].train.weighted
    unweighted = start(base, table, drop=["w"])[1]
    assert not unweighted.train.weighted
    assert feature_names(unweighted.schema) == feature_names(base.schema)
    start(base, plain)
    assert "has no sample weights" in capsys.readouterr().err


def test_a_table_that_was_prepared_without_the_model_is_reported(base: TrainedModel) -> None:
    later = csv_text(pumps(1, ["north", "south", "west"], ["b", "c", "d"]))
    data = load_text(base.path.with_name("later.csv"), later)
    model = Model.for_dataset(ModelConfig.model_validate(NETWORK), data)
    line, _ = warm_start(model, base.path, model.initial_weights(0), data.schema)
    assert "the features are scaled differently" in line


def test_booleans_in_another_spelling_are_no_new_classes(tmp_path: Path) -> None:
    base = build_model(tmp_path, csv_text(pumps(0, ["west"], ["False", "True"])))
    _, data, _ = start(base, pumps(0, ["west"], ["true", "TRUE"]))
    assert (data.class_names, {*data.train.labels()}) == (("False", "True"), {1})


def test_times_are_split_in_the_format_of_the_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = pumps(0, ["west"], ["b", "c"])
    days = [f"{n % 28 + 1:02}/03/2024" for n in range(120)]
    base = build_model(tmp_path, csv_text({"day": days, **table}), split_by_time="day")
    start(base, {"day": ["12/01/2025"] * 96 + ["01/02/2025"] * 24, **table})
    assert "test from 2025-02-01" in capsys.readouterr().err


def test_a_model_of_a_table_refuses_arrays(base: TrainedModel) -> None:
    np.savez(path := base.path.with_name("later.npz"), x=np.eye(20), y=["b", "c"] * 10)
    with pytest.raises(DataError, match="was trained on a table"):
        load_dataset(DataConfig(path=path), read_pretrained(base.path))


def test_a_run_directory_stands_for_its_model(base: TrainedModel, tmp_path: Path) -> None:
    later = tmp_path / "later.csv"
    later.write_text(csv_text(dict(reversed(pumps(1, ["west"], ["b", "c"]).items()))))
    recipe = load_recipe(later, flags={"model.weights": str(base.path.parent)}, environ={}).config
    assert (recipe.model.weights, recipe.data.label) == (base.path, "state")

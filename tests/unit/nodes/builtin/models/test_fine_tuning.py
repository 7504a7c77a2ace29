"""Fine-tuning on a table matches columns, categories, vocabularies and classes by name."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import nodes
from nodes.builtin.data import Dataset
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import read_tabular_schema, write_model
from nodes.builtin.models.warm_start import warm_start
from nodes.errors import ModelError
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
    base: TrainedModel, table: dict[str, Any], network: Any = NETWORK
) -> tuple[TrainedModel, Dataset, str]:
    """Return the model with which fine-tuning would begin, its data, and the log line."""
    path = base.path.with_name("later.csv")
    data = load_text(path, csv_text(table), read_tabular_schema(base.path), label="state")
    model = Model.for_dataset(ModelConfig.model_validate(network), data)
    weights = model.initial_weights(9)
    line = warm_start(model, base.path, weights, data.schema)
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
    assert {"age", "site=east", "site=north", "note=xxx", "note=hhh"} < {
        *feature_names(data.schema)
    }
    rows = {**pumps(2, ["north", "east"], ["b"]), "age": later["age"], "note": ["aaa bbb"] * 120}
    np.testing.assert_allclose(
        tuned.compute_outputs(rows)[:, :3], base.compute_outputs(rows), atol=1e-6
    )
    # Resuming prepares the data from the checkpoint's schema.
    path = base.path.with_name("later.csv")
    resumed = load_text(path, csv_text(later), tuned.schema, label="state")
    assert resumed.fingerprint() == data.fingerprint()


def test_absent_columns_and_other_units_are_reported(
    base: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    later = pumps(1, ["west"], ["b", "c"])
    later["load"] *= 1000
    del later["heat"]
    _, data, _ = start(base, later)
    notes = capsys.readouterr().err
    assert "do not fit model.weights: 'load'" in notes
    assert "that are absent: 'heat'" in notes
    assert data.train.features()[
        :, feature_names(data.schema).index("load")
    ].std() == pytest.approx(1, 1e-3)


def test_other_classes_get_a_new_output_layer(base: TrainedModel) -> None:
    tuned, _, line = start(base, pumps(1, ["west", "south"], ["x", "y", "z"]))
    assert tuned.class_names == ("x", "y", "z")
    assert "randomly initialized: layer 1;" in line


def test_layers_that_read_features_by_position_are_refused(base: TrainedModel) -> None:
    later = dict(reversed(pumps(1, ["west", "south"], ["b", "c"]).items()))
    with pytest.raises(ModelError, match="layer 0 reads them by position"):
        start(base, later, {"layers": [{"type": "layer_norm"}, {}]})


def test_drop_step_removes_an_inherited_column(base: TrainedModel) -> None:
    content, steps = csv_text(pumps(1, ["west"], ["b"])), [{"type": "drop", "columns": ["heat"]}]
    data = load_text(base.path.with_name("later.csv"), content, base.schema, pipeline=steps)
    assert {"heat", "load"} & {*feature_names(data.schema)} == {"load"}


def test_features_of_a_dense_layer_without_bias_are_matched_by_name(base: TrainedModel) -> None:
    later = dict(reversed(pumps(1, ["west", "south"], ["b", "c"]).items()))
    with_bias, _, _ = start(base, later)
    without, _, line = start(base, later, {"layers": [{"units": 5, "bias": False}, {}]})
    assert "randomly initialized: none" in line
    weight = without.model.layout[0].span
    np.testing.assert_array_equal(without.weights[weight], with_bias.weights[weight])

"""Warm start from another model's file."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import Schema, Transform
from nodes.builtin.data.schema import IdSchema
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.builtin.models.forward import HostForward
from nodes.builtin.models.warm_start import matching_rows, warm_start
from nodes.errors import ModelError
from paramserver.checkpoint.rows import add_rows
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import coalesce
from tests.harness.sparse_models import deepfm


@pytest.fixture
def rows(rng: np.random.Generator) -> np.ndarray:
    """Raw features of the new run. The third feature was constant in the old run."""
    return rng.normal(size=(50, 4)) * [1, 20, 3, 0.1] + [0, 70, 1, 5]


def warm_started(
    directory: Path, rows: np.ndarray, config: dict[str, Any]
) -> tuple[HostForward, Transform, HostForward, Transform, str]:
    """Return the old and the warm-started model, each with its transform, and the log line."""
    model = Model(ModelConfig.model_validate(config), (4,), 2)
    before = rows * [1, 2, 0, 1] + [0, 5, 1, 0]
    old, new = Transform.fit(before), Transform.fit(rows)
    weights, first = model.initial_weights(1), model.initial_weights(2)
    schema = Schema("classification", (4,), 2, transform=old)
    write_model(directory / "old.safetensors", weights, model, schema, "{}")
    message = warm_start(
        model, directory / "old.safetensors", first, replace(schema, transform=new)
    )
    return HostForward(model, weights), old, HostForward(model, first), new, message


def test_dense_layers_are_rescaled_to_new_standardization(tmp_path: Path, rows: np.ndarray) -> None:
    graph = {
        "inputs": {"a": [1], "b": [3]},
        "layers": [
            {"units": 3, "inputs": ["a"]},
            {"units": 3, "inputs": ["b"]},
            {"type": "add", "inputs": ["0", "1"]},
            {},
        ],
    }
    for config in ({"layers": [{"units": 5, "frozen": True}, {}]}, graph):
        before, old, after, new, message = warm_started(tmp_path, rows, config)
        x = old.apply(rows)
        x[:, 2] = new.apply(rows)[:, 2]  # a constant feature is not rescaled
        np.testing.assert_allclose(after(new.apply(rows)), before(x), atol=1e-5)
        assert "scaled differently" not in message


def test_layers_that_cannot_be_rescaled_are_reported(tmp_path: Path, rows: np.ndarray) -> None:
    layers = [{"type": "layer_norm", "name": "even"}, {"units": 5}, {}]
    *_, message = warm_started(tmp_path, rows, {"layers": layers})
    assert "scaled differently than in that file for layer even:" in message


def test_same_standardization_leaves_weights_unchanged(tmp_path: Path, rows: np.ndarray) -> None:
    model = Model(ModelConfig.model_validate({"layers": [{}]}), (4,), 2)
    schema = Schema("classification", (4,), 2, transform=Transform.fit(rows))
    write_model(tmp_path / "old.safetensors", model.initial_weights(1), model, schema, "{}")
    weights = model.initial_weights(2)
    warm_start(model, tmp_path / "old.safetensors", weights, schema)
    np.testing.assert_array_equal(weights, model.initial_weights(1))


@pytest.mark.parametrize("vocabulary", ["!abc", "!abcd", "bd"])
def test_characters_are_matched_by_name(tmp_path: Path, vocabulary: str) -> None:
    layers = [{"type": "embedding", "units": 4}, {"type": "lstm", "units": 4}]
    config = ModelConfig.model_validate({"layers": [*layers, {"time_distributed": True}]})
    old, new = Model(config, (3,), 4, 3), Model(config, (3,), len(vocabulary), 3)
    trained, weights = old.initial_weights(1) + np.float32(0.1), new.initial_weights(2)
    schema = Schema("classification", (3,), 4, tuple("abcd"), positions=3)
    write_model(tmp_path / "old.safetensors", trained, old, schema, "{}")
    message = warm_start(
        new, tmp_path / "old.safetensors", weights, replace(schema, class_names=tuple(vocabulary))
    )

    def logits(model: Model, values: np.ndarray, characters: str) -> np.ndarray:
        a, b = (characters.index(name) for name in "abcd" if name in vocabulary[-2:])
        outputs = HostForward(model, values)(np.array([[a, b, a]], np.float32))
        return outputs.reshape(3, -1)[:, [a, b]]

    np.testing.assert_allclose(logits(new, weights, vocabulary), logits(old, trained, "abcd"))
    assert "randomly initialized: none" in message
    assert message.endswith("new characters: '!'") == ("!" in vocabulary)


@pytest.mark.parametrize("is_dense", [True, False])
def test_reordered_classes_are_matched_or_reported(tmp_path: Path, is_dense: bool) -> None:
    layers = [{"bias": False}] if is_dense else [{"units": 2}, {"type": "scale", "factor": 1.0}]
    model = Model(ModelConfig.model_validate({"layers": layers}), (3,), 2)
    path, saved, weights = tmp_path / "old", model.initial_weights(1), model.initial_weights(2)
    write_model(path, saved, model, Schema("classification", (3,), 2, ("a", "b")), "{}")
    line = warm_start(model, path, weights, Schema("classification", (3,), 2, ("b", "a")))
    assert ("matched by position" in line) != is_dense
    np.testing.assert_array_equal(weights, saved.reshape(3, 2)[:, ::-1].flat if is_dense else saved)


def test_sparse_tables_are_matched_by_name_and_dimension(tmp_path: Path) -> None:
    path, schema = tmp_path / "old.safetensors", Schema("regression", (0,), 1, ids=IdSchema(3))
    config = ModelConfig.model_validate({"layers": deepfm(1)})
    model = Model(config, (0,), 1, ids=schema.ids)
    write_safetensors(path, {}, {})
    blocks = {dim: coalesce(np.arange(5), np.ones((5, dim), np.float32)) for dim in (3, 4)}
    add_rows(path, {"fields": blocks[3], "other": blocks[4]})
    with pytest.raises(ModelError, match="no tensor matches"):
        warm_start(model, path, model.initial_weights(1), schema)
    add_rows(path, {"fields": blocks[4]})
    assert "rows: 5 in layer fields" in warm_start(model, path, model.initial_weights(1), schema)
    assert [*matching_rows(model, path)] == ["fields"]

"""Warm start from another model's file."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import Schema, Transform
from nodes.builtin.data.pipeline.scaling import TargetScale
from nodes.builtin.data.schema import IdSchema
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.builtin.models.forward import HostForward
from nodes.builtin.models.warm_start import warm_start
from nodes.errors import ModelError
from paramserver.checkpoint.rows import add_rows
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import coalesce
from tests.harness.sparse_models import deepfm


@pytest.mark.parametrize("same", [True, False])
def test_another_scale_is_reported(tmp_path: Path, rng: np.random.Generator, same: bool) -> None:
    config = ModelConfig.model_validate({"layers": [{}], "loss": "mean_squared_error"})
    model = Model(config, (4,), 1)
    rows = rng.normal(size=(50, 4))
    path = tmp_path / "old"
    schema = Schema(
        "regression", (4,), 1, (), Transform.fit(rows), target=TargetScale((3.0,), (2.0,))
    )
    write_model(path, model.initial_weights(1), model, schema, "{}")
    other = replace(schema, transform=Transform(), target=None)
    weights = model.initial_weights(2)
    line, _ = warm_start(model, path, weights, schema if same else other)
    assert ("the features and the targets are scaled differently" in line) != same
    np.testing.assert_array_equal(weights, model.initial_weights(1))


@pytest.mark.parametrize("vocabulary", ["!abc", "!abcd", "bd"])
def test_characters_are_matched_by_name(tmp_path: Path, vocabulary: str) -> None:
    layers = [{"type": "embedding", "units": 4}, {"type": "lstm", "units": 4}]
    config = ModelConfig.model_validate({"layers": [*layers, {"time_distributed": True}]})
    old = Model(config, (3,), 4, 3)
    new = Model(config, (3,), len(vocabulary), 3)
    trained = old.initial_weights(1) + np.float32(0.1)
    weights = new.initial_weights(2)
    schema = Schema("classification", (3,), 4, tuple("abcd"), positions=3)
    write_model(tmp_path / "old.safetensors", trained, old, schema, "{}")
    message, _ = warm_start(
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
    path = tmp_path / "old"
    saved = model.initial_weights(1)
    weights = model.initial_weights(2)
    write_model(path, saved, model, Schema("classification", (3,), 2, ("a", "b")), "{}")
    line, _ = warm_start(model, path, weights, Schema("classification", (3,), 2, ("b", "a")))
    assert ("matched by position" in line) != is_dense
    np.testing.assert_array_equal(weights, saved.reshape(3, 2)[:, ::-1].flat if is_dense else saved)


def test_sparse_tables_are_matched_by_name_and_dimension(tmp_path: Path) -> None:
    path = tmp_path / "old.safetensors"
    schema = Schema("regression", (0,), 1, ids=IdSchema(3))
    config = ModelConfig.model_validate({"layers": deepfm(1)})
    model = Model(config, (0,), 1, ids=schema.ids)
    write_safetensors(path, {}, {})
    blocks = {dim: coalesce(np.arange(5), np.ones((5, dim), np.float32)) for dim in (3, 4)}
    add_rows(path, {"fields": blocks[3], "other": blocks[4]})
    with pytest.raises(ModelError, match="no tensor matches"):
        warm_start(model, path, model.initial_weights(1), schema)
    add_rows(path, {"fields": blocks[4]})
    line, rows = warm_start(model, path, model.initial_weights(1), schema)
    assert "rows: 5 in layer fields" in line
    assert [*rows] == ["fields"]

"""Tables as datasets and as model files, without running a cluster."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

import nodes
from nodes.builtin.data import DataConfig, Dataset, Schema, load_dataset
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.inputs import open_inputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import DATA_KEY, write_model
from nodes.builtin.recipe.loading import load_recipe


def csv_text(table: Mapping[str, Sequence[Any] | np.ndarray], *, header: bool = True) -> str:
    """Return columns as CSV, without any quoting."""
    rows = [*([list(table)] if header else []), *zip(*table.values(), strict=True)]
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


def load_text(
    path: Path, content: str | bytes, base: Pretrained | None = None, **keys: Any
) -> Dataset:
    """Write a file, and load it with some `data` keys."""
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}), base)


def feature_names(schema: Schema) -> list[str]:
    """Return the names of the features of a table."""
    assert schema.tabular is not None
    return load_pipeline(schema.tabular).feature_names()


def read_inputs(
    data: object, schema: Schema, *, labeled: bool = False, label: Any = None, **keys: Any
) -> tuple[np.ndarray, np.ndarray]:
    """Return the preprocessed features that a model would get, and the labels if ``labeled``."""
    options = InputOptions(
        DataConfig.model_validate({"source": "digits", **keys}), label, labeled=labeled
    )
    with open_inputs(data, schema, options) as inputs:
        xs, ys, *_ = zip(*inputs.batches, strict=True)
    return np.concatenate(xs), np.concatenate(ys) if labeled else np.empty(0)


def build_model(directory: Path, content: str, **data: Any) -> TrainedModel:
    """Save a randomly initialized model for a CSV table, as training would, and load it."""
    path = directory / "train.csv"
    path.write_text(content)
    network = {"layers": [{"units": 5, "activation": "tanh"}, {}]}
    document = {"data": {"path": str(path), **data}, "model": network}
    recipe = load_recipe(document, environ={}).config
    dataset = load_dataset(recipe.data)
    model = Model.for_dataset(ModelConfig.model_validate(network), dataset)
    file = directory / "model.safetensors"
    stored = json.dumps(recipe.dump_for_model())
    metadata = {DATA_KEY: dataset.fingerprint()}
    write_model(file, model.initial_weights(3), model, dataset.schema, stored, metadata)
    (directory / "result.json").write_text(json.dumps({"settings": recipe.dump()}))
    return nodes.load(file)

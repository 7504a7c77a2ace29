"""Assembles the ONNX model: inputs, preprocessing, network and outputs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
from onnx import helper

from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.trained import THRESHOLD, TrainedModel
from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor
from nodes.builtin.interop.onnx.layers import add_network
from nodes.builtin.interop.onnx.preprocessing import (
    add_array_inputs,
    add_pipeline,
    check_steps,
)
from nodes.builtin.interop.onnx.sparse import Entries
from nodes.builtin.interop.onnx.vocabulary import Vocabulary
from nodes.errors import ModelError
from paramserver import __version__

MAX_FILE_BYTES = (2 << 30) - (1 << 20)
"""A Protocol Buffers message, and so an ONNX file, is limited to 2 GiB."""
MAX_WEIGHT_BYTES = (2 << 30) - (64 << 20)
MAX_SPARSE_ROWS = 2_000_000
"""The most rows of all sparse tables together. A runtime builds hash tables of their ids on loading."""


def to_onnx(
    trained: TrainedModel,
    *,
    preprocessing: bool = True,
    data: Sequence[Any] = (),
    sql: str | None = None,
) -> Any:
    """Convert a model to ONNX; see `paramserver.export_onnx` for its inputs and outputs.

    Returns:
        An `onnx.ModelProto`.

    Raises:
        ModelError: ONNX cannot express a layer or a preprocessing step, or the model is too large.
    """
    tables = trained.rows.values()
    rows = sum(map(len, tables))
    if rows > MAX_SPARSE_ROWS:
        raise ModelError(
            f"{trained.path}: its sparse tables have {rows:,} rows, and ONNX export is limited to "
            f"{MAX_SPARSE_ROWS:,}: serve the model with `paramserver serve`"
        )
    too_large = ModelError(f"{trained.path}: its weights exceed the 2 GiB of an ONNX file")
    if trained.weights.nbytes + sum(one.arrays[1].nbytes for one in tables) > MAX_WEIGHT_BYTES:
        raise too_large
    g = OnnxGraph()
    schema = trained.schema
    model = trained.model
    metadata = {"class_names": json.dumps(schema.labels)} if schema.labels else {}
    if schema.target_names:
        metadata["target_names"] = json.dumps(schema.target_names)
    shape = schema.shape
    entries = None
    if not preprocessing:
        x = g.input("features", np.float32, shape, "preprocessed features") if model.inputs else ""
        if trained.rows:
            entries = Entries(
                g.input("ids", np.int64, ("entries",), "preprocessed ids"),
                g.input(
                    "values", np.float32, ("entries",), "the value of each id; NaN for padding"
                ),
            )
    elif schema.tabular is None:
        if trained.rows:
            raise ModelError(f"{trained.path}: has no pipeline for its ids: add --no-preprocessing")
        x = add_array_inputs(g, schema, model.config.inputs)
    else:
        trained.require_raw_columns()
        pipeline = load_pipeline(schema.tabular)
        check_steps(pipeline)
        vocabulary = Vocabulary(trained, pipeline)
        vocabulary.complete(data, sql)
        x, entries = add_pipeline(g, pipeline, vocabulary, from_query=schema.tabular.from_query)
    if schema.tabular is not None and not preprocessing:
        metadata["feature_names"] = json.dumps(load_pipeline(schema.tabular).feature_names())
    if schema.image is not None:
        metadata["image"] = schema.image.model_dump_json()
    outputs = add_network(g, model, trained.weights, x, shape, entries, trained.rows)
    g.scope = "outputs"
    (_add_values if schema.task == "regression" else _add_classes)(g, trained, outputs)
    if g.size > MAX_FILE_BYTES:  # with the vocabularies
        raise too_large
    name = str(trained.recipe.get("name", "model"))
    result = g.build(name, producer_name="paramserver", producer_version=__version__)
    helper.set_model_props(result, metadata)
    return result


def _add_classes(g: OnnxGraph, trained: TrainedModel, outputs: list[Tensor]) -> None:
    (logits,) = outputs
    shape = trained.model.heads[0].source.shape
    if trained.schema.task == "multilabel":
        probabilities = g("Sigmoid", g("Flatten", logits))
        g.output("probabilities", probabilities, np.float32, (trained.model.width,))
        chosen = g("Greater", probabilities, np.array(THRESHOLD, np.float32))
        g.output("labels", chosen, np.bool_, (trained.model.width,))
        return
    g.output("probabilities", g("Softmax", logits, axis=-1), np.float32, shape)
    best = g("ArgMax", logits, axis=-1, keepdims=0)
    g.output("label", g("Gather", np.array(trained.class_names, object), best), object, shape[:-1])


def _add_values(g: OnnxGraph, trained: TrainedModel, outputs: list[Tensor]) -> None:
    parts = [
        g("Flatten", g("Sigmoid", x) if head.loss == "binary_cross_entropy" else x)
        for head, x in zip(trained.model.heads, outputs, strict=True)
    ]
    y = g("Concat", *parts, axis=1)
    target = trained.schema.target
    if target is not None:
        y = g("Mul", g.cast(y, np.float64), np.array(target.std, np.float64))
        y = g("Add", y, np.array(target.mean, np.float64))
    g.output("predictions", y, trained.dtype, (trained.model.width,))

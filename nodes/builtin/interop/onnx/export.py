"""Assembles the ONNX model: inputs, preprocessing, network and outputs."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
from onnx import helper

from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor
from nodes.builtin.interop.onnx.layers import add_network
from nodes.builtin.interop.onnx.preprocessing import (
    add_preprocessing,
)
from nodes.errors import ModelError
from paramserver import __version__

MAX_WEIGHT_BYTES = (2 << 30) - (64 << 20)
"""A Protocol Buffers message, and so an ONNX file, is limited to 2 GiB."""


def to_onnx(trained: TrainedModel, *, preprocessing: bool = True) -> Any:
    """Convert a model to ONNX; see `paramserver.export_onnx` for its inputs and outputs.

    Returns:
        An `onnx.ModelProto`.

    Raises:
        ModelError: ONNX cannot express a layer or a preprocessing step, or the model is too large.
    """
    if trained.rows:
        raise ModelError(
            f"{trained.path}: ONNX cannot express layer {next(iter(trained.rows))}'s sparse table: "
            "serve the model with `paramserver serve`"
        )
    if trained.weights.nbytes > MAX_WEIGHT_BYTES:
        raise ModelError(f"{trained.path}: its weights exceed the 2 GiB of an ONNX file")
    g, schema, model = OnnxGraph(), trained.schema, trained.model
    metadata = {"class_names": json.dumps(schema.labels)} if schema.labels else {}
    shape = schema.shape
    if preprocessing:
        x = add_preprocessing(g, schema)
    else:
        x = g.input("features", np.float32, shape, "preprocessed features")
    if schema.tabular is not None and not preprocessing:
        metadata["feature_names"] = json.dumps(load_pipeline(schema.tabular).feature_names())
    if schema.image is not None:
        metadata["image"] = schema.image.model_dump_json()
    outputs = add_network(g, model, trained.weights, x, shape)
    g.scope = "outputs"
    (_add_classes if schema.task == "classification" else _add_values)(g, trained, outputs)
    name = str(trained.recipe.get("name", "model"))
    result = g.build(name, producer_name="paramserver", producer_version=__version__)
    helper.set_model_props(result, metadata)
    return result


def _add_classes(g: OnnxGraph, trained: TrainedModel, outputs: list[Tensor]) -> None:
    (logits,), shape = outputs, trained.model.heads[0].source.shape
    g.output("probabilities", g("Softmax", logits, axis=-1), np.float32, shape)
    best = g("ArgMax", logits, axis=-1, keepdims=0)
    g.output("label", g("Gather", np.array(trained.class_names, object), best), object, shape[:-1])


def _add_values(g: OnnxGraph, trained: TrainedModel, outputs: list[Tensor]) -> None:
    parts = [
        g("Flatten", g("Sigmoid", x) if head.loss == "binary_cross_entropy" else x)
        for head, x in zip(trained.model.heads, outputs, strict=True)
    ]
    y = g("Concat", *parts, axis=1)
    if (target := trained.schema.target) is not None:
        y = g("Mul", y, np.array(target.std, np.float32))
        y = g("Add", y, np.array(target.mean, np.float32))
    g.output("predictions", y, np.float32, (trained.model.width,))

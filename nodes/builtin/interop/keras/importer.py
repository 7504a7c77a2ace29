"""Assembles a model, its weights and its recipe from the contents of a Keras file."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from pydantic import ValidationError

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.schema import Schema
from nodes.builtin.interop.keras.config import (
    MODELS,
    KerasLayer,
    assign_weights,
    major_version,
    parse,
    references,
)
from nodes.builtin.interop.keras.container import KerasFile
from nodes.builtin.interop.keras.graph import MALFORMED, convert
from nodes.builtin.interop.keras.network import ConvertedNetwork, Tensor
from nodes.builtin.interop.keras.support import check_supported
from nodes.builtin.interop.keras.training import add_output, keras_loss, train_section
from nodes.builtin.models.graph import INPUT_NAME
from nodes.builtin.models.layers.interface import Shape
from nodes.builtin.models.model import Model
from nodes.builtin.recipe.config import Recipe
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver.config import format_first_error


class Imported(NamedTuple):
    """A converted model.

    Attributes:
        model: The architecture.
        schema: The description of the model's inputs and outputs. It has no preprocessing.
        weights: float32 [model.size].
        recipe: A recipe document that lacks only `data.path` and `model.weights`.
        notes: How the model differs from the Keras model.
    """

    model: Model
    schema: Schema
    weights: Floats
    recipe: dict[str, Any]
    notes: list[str]


def from_keras(
    file: KerasFile, input_shapes: Sequence[Shape] = (), class_names: Sequence[str] = ()
) -> Imported:
    """Convert the contents of a Keras file; see `paramserver.import_keras`.

    Raises:
        ModelError: The model is invalid or not supported, or does not fit the arguments.
    """
    try:
        return _convert(file, input_shapes, class_names)
    except ValidationError as error:
        raise ModelError(f"not supported: {format_first_error(error, Recipe)}") from None
    except MALFORMED as error:
        raise ModelError(f"invalid configuration: {type(error).__name__}: {error}") from None


def _convert(
    file: KerasFile, input_shapes: Sequence[Shape], class_names: Sequence[str]
) -> Imported:
    version = major_version(file)
    keras = parse(file.model, version)
    if keras.kind not in MODELS:
        raise ModelError(
            f"{keras.kind} is not a Sequential or Functional model, and needs its code"
        )
    net = ConvertedNetwork(version, file.theano, check_supported(keras))
    assign_weights(keras, file)
    inputs = _inputs(net, keras, input_shapes)
    results = convert(net, keras, inputs)
    names = _names(keras.options.get("output_layers", [])) or [""]
    losses = [keras_loss(file.training, names, index) for index in range(len(names))]
    net.scope = "output"
    outputs = [
        add_output(net, y, loss, alone=len(results) == 1)
        for y, loss in zip(results, losses, strict=True)
    ]
    section: dict[str, Any] = {"layers": net.configs(one.tensor.name for one in outputs)}
    if len(inputs) == 1:
        shape = section["input_shape"] = inputs[0].shape
    else:
        section["inputs"] = {x.name: x.shape for x in inputs}
        shape = (sum(math.prod(x.shape) for x in inputs),)
        listed = ", ".join(f"{x.name} {list(x.shape)}" for x in inputs)
        net.notes.append(f"an example is its inputs, flattened and concatenated: {listed}")
    if len(outputs) == 1:
        section["loss"] = outputs[0].loss
    else:
        section["outputs"] = [
            {"layer": one.tensor.name, "loss": one.loss, "weight": loss.weight}
            for one, loss in zip(outputs, losses, strict=True)
        ]
        net.notes.append(f"the outputs, and the targets, are concatenated: {', '.join(names)}")
    width = sum(one.tensor.shape[0] for one in outputs)
    data = _data_section(shape, width if outputs[0].loss == "cross_entropy" else 0, class_names)
    document = {"model": section, "data": data, "train": train_section(file.training, net.notes)}
    recipe = Recipe.model_validate(document | {"data": data | {"path": "data.npz"}})
    model = Model(recipe.model, shape, width)
    schema = Schema(recipe.data.task, shape, width, tuple(class_names))
    return Imported(model, schema, _pack(model, net), document, list(dict.fromkeys(net.notes)))


def _names(tensors: Any) -> list[str]:
    """Return the names by which Keras's `predict` and `compile` refer to a model's inputs or outputs.

    These are the keys if ``tensors`` is a dictionary, and the names of their layers otherwise.
    """
    layers = [ref.layer for ref in references(tensors)]
    if isinstance(tensors, dict) and "class_name" not in tensors and len(tensors) == len(layers):
        return sorted(tensors)
    return layers


def _inputs(net: ConvertedNetwork, keras: KerasLayer, given: Sequence[Shape]) -> list[Tensor]:
    """Return a Keras model's input tensors, taking any unspecified sizes from `given`."""
    if keras.kind == "Sequential":
        first = [keras]
        while first[-1].kind in MODELS:
            first.append(first[-1].layers[0])
        keys = ("batch_input_shape", "build_input_shape")
        shapes = [one.options[key] for key in keys for one in first if one.options.get(key)]
        declared = {INPUT_NAME: shapes[0] if shapes else None}
    else:
        options = {layer.name: layer.options for layer in keras.layers}
        tensors = keras.options["input_layers"]
        named = zip(_names(tensors), references(tensors), strict=True)
        declared = {name: options[ref.layer]["batch_input_shape"] for name, ref in named}
    if given and len(given) != len(declared):
        raise ModelError(f"pass --input-shape once for each of its inputs: {', '.join(declared)}")
    inputs = []
    for index, (name, full) in enumerate(declared.items()):
        batch, *sizes = full or [None, *[None] * (len(given[index]) if given else 1)]
        net.fixed_batch |= batch is not None
        shape = given[index] if given else sizes
        text = ",".join(str(n or "?") for n in sizes)
        if None in shape:
            raise ModelError(
                f"{name} has a size that is not fixed: pass --input-shape {text}, with a number for "
                "each ?"
            )
        if len(shape) != len(sizes) or any(
            n not in (None, m) for n, m in zip(sizes, shape, strict=True)
        ):
            raise ModelError(f"--input-shape {','.join(map(str, shape))} does not match {text}")
        if not all(isinstance(size, int) and size > 0 for size in shape):
            raise ModelError(f"{name} has the invalid shape {shape!r:.60}")
        own = INPUT_NAME if len(declared) == 1 else net.new_name(name)
        net.reserved.add(own)
        inputs.append(Tensor.plain(own, shape or (1,)))
    return inputs


def _data_section(shape: Shape, classes: int, names: Sequence[str]) -> dict[str, Any]:
    """Return the `data` section of the imported model's recipe.

    The section turns scaling off, so that the model receives the same values as the Keras model did.
    """
    if names and len(names) != classes:
        has = f"has {classes} classes" if classes else "is not a classifier"
        raise ModelError(f"--class-names has {len(names)} names, but the model {has}")
    data: dict[str, Any] = {"example_shape": shape, **DataConfig.UNSCALED, "missing": "error"}
    if not classes:
        return data | {"task": "regression"}
    return data | {"task": "classification", "classes": classes, "class_names": names or None}


def _pack(model: Model, net: ConvertedNetwork) -> Floats:
    """Copy the imported weights in `net` into the flat weight vector of `model`, and return it.

    The function raises ModelError unless their names and shapes are exactly those that `model` needs.
    """
    found = {f"layers.{name}": values for name, values in net.weights.items()}
    needed = {tensor.name: tensor.shape for tensor in model.layout}
    for name in sorted(found.keys() | needed.keys()):
        if name not in found or found[name].shape != needed.get(name):
            raise ModelError(f"the weights do not match the layers at {name}")
    weights = np.empty(model.size, np.float32)
    with np.errstate(over="ignore"):
        for tensor in model.layout:
            weights[tensor.span] = found[tensor.name].reshape(-1)
    if not np.isfinite(weights).all():
        raise ModelError("a constant of the model is not finite")
    return weights

"""Warm start: initializing a model's weights from a safetensors file."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from nodes.data import Transform
from nodes.data.error_messages import join_first
from nodes.errors import ModelError
from nodes.models.file import FACTOR, MEAN
from nodes.models.graph import feature_indices
from nodes.models.layers.dense import Dense
from nodes.models.layers.merging import Slice
from nodes.models.layers.sequences import Embedding
from nodes.models.model import Model
from paramserver.base.arrays import Floats
from paramserver.base.files import regular_file_size

MAX_LISTED_NAMES = 6
MAX_RESCALE = 5.0
"""The largest change of a feature's scale, or shift in standard deviations, that is compensated.

Beyond it, the loaded weights would be extrapolating far outside their training range.
"""


def warm_start(
    model: Model, path: Path, weights: Floats, transform: Transform, classes: Sequence[str] = ()
) -> str:
    """Load the tensors of a file that match the model's by name and shape.

    If both the file's model and the new data use standardized features, the dense layers that read
    the features directly are rescaled to the new mean and standard deviation.

    Args:
        model: The model to initialize.
        path: A safetensors file.
        weights: The initial weights, float32 [model.size]; updated in place.
        transform: The preprocessing of the new data.
        classes: The new data's class names. A language model's are its characters, whose weights
            are matched by name.

    Returns:
        A log line that lists the randomly initialized layers, the frozen layers, and the layers
        that could not be rescaled.

    Raises:
        ModelError: The file is unreadable, no tensor matches, or a matching tensor is not finite.
    """
    try:
        regular_file_size(path)
        with safe_open(path, "numpy") as file:
            shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118
            known = _class_indices(file.metadata() or {}) if model.positions > 1 else {}
            axes = _class_axes(model) if known else {}
            needed = {tensor.name: list(tensor.shape) for tensor in model.layout}
            for name, axis in axes.items():
                if needed[name][axis] == model.outputs:  # unless vocab_size reserves more rows
                    needed[name][axis] = len(known)
            matched = [t for t in model.layout if shapes.get(t.name) == needed[t.name]]
            for tensor in matched:
                values = np.asarray(file.get_tensor(tensor.name), np.float32)
                if not np.isfinite(values).all():
                    raise ModelError(f"model.weights: {path}: tensor {tensor.name} is not finite")
                target = weights[tensor.span].reshape(tensor.shape)
                if (axis := axes.get(tensor.name, -1)) < 0:
                    target[...] = values
                    continue
                shared = [index for index, name in enumerate(classes) if name in known]
                rows = [known[classes[index]] for index in shared]
                np.moveaxis(target, axis, 0)[shared] = np.moveaxis(values, axis, 0)[rows]
            old = Transform()
            if shapes.get(MEAN) == shapes.get(FACTOR) == [model.inputs]:
                old = Transform(mean=file.get_tensor(MEAN), factor=file.get_tensor(FACTOR))
    except FileNotFoundError:
        raise ModelError(f"model.weights: {path}: no such file") from None
    except OSError as error:
        text = error.strerror or error
        raise ModelError(f"model.weights: {path}: cannot be read: {text}") from None
    except (SafetensorError, ValueError, TypeError, IndexError) as error:
        raise ModelError(f"model.weights: {path}: not a valid safetensors file: {error}") from None
    if not matched:
        expected = ", ".join(
            f"{tensor.name} {list(tensor.shape)}" for tensor in model.layout[:MAX_LISTED_NAMES]
        )
        available = ", ".join(f"{name} {shapes[name]}" for name in list(shapes)[:MAX_LISTED_NAMES])
        raise ModelError(
            f"model.weights: {path}: no tensor matches the model by name and shape: the model has "
            f"{expected}; the file has {available}"
        )
    names = {tensor.name for tensor in matched}
    missing = [
        vertex.name
        for vertex, tensors in zip(model.vertices, model.vertex_tensors, strict=False)
        if any(tensor.name not in names for tensor in tensors)
    ]
    frozen = [vertex.name for vertex in model.vertices if vertex.frozen and vertex.layer.weights]
    text = (
        f"warm start from {path}; randomly initialized: {_format_layers(missing)}; frozen: "
        f"{_format_layers(frozen)}"
    )
    if axes and (new := [repr(name) for name in classes if name not in known]):
        text += f"; new characters: {join_first(new, MAX_LISTED_NAMES)}"
    if unscaled := _rescale(model, weights, names, old, transform):
        text += (
            f"; features are scaled differently than in that file for {_format_layers(unscaled)}: "
            "scale them yourself, and set data.standardize = false"
        )
    return text


def _class_indices(metadata: Mapping[str, str]) -> dict[str, int]:
    """Return the index of each class of a model file; none for another program's file."""
    if not metadata.get("format", "").startswith("paramserver-model/"):
        return {}
    names = dict(json.loads(metadata.get("model", "{}"))).get("class_names", ())
    return {name: index for index, name in enumerate(names)}


def _class_axes(model: Model) -> dict[str, int]:
    """Return the axis that is indexed by class, for each tensor that has one."""
    axes: dict[str, int] = {}
    for index, vertex in enumerate(model.vertices):
        tensors, layer = model.vertex_tensors[index], vertex.layer
        if isinstance(layer, Dense) and index in model.output_vertices:
            axes |= {tensor.name: len(tensor.shape) - 1 for tensor in tensors}
        elif isinstance(layer, Embedding) and model.positions > 1:
            axes[tensors[0].name] = 0
    return axes


def _rescale(
    model: Model, weights: Floats, loaded: Collection[str], old: Transform, new: Transform
) -> list[str]:
    """Adjust loaded layers so that features standardized by `new` give the same output as by `old`.

    Only plain dense layers can be adjusted. Returns the names of the other layers that read features.
    """
    if old.mean is None or old.factor is None or new.mean is None or new.factor is None:
        return []
    varied = old.factor != 1  # a constant feature's weights were not trained
    factor = np.where(varied, old.factor / new.factor, 1.0)
    offset = np.where(varied, (new.mean - old.mean) * old.factor, 0.0)
    extreme = (factor > MAX_RESCALE) | (np.abs(offset) > MAX_RESCALE)
    factor[extreme], offset[extreme] = 1.0, 0.0
    if (factor == 1).all() and (offset == 0).all():
        return []
    unscaled = []
    for vertex, tensors in zip(model.vertices, model.vertex_tensors, strict=False):
        layer = vertex.layer
        per_input = (feature_indices(model.vertices, source) for source in vertex.sources)
        features = next((indices for indices in per_input if indices is not None), None)
        if features is None or isinstance(layer, Slice):
            continue
        if tensors and tensors[0].name not in loaded:
            continue
        if not isinstance(layer, Dense) or layer.steps is not None or layer.max_norm is not None:
            unscaled.append(vertex.name)
            continue
        weight, bias = (weights[tensor.span] for tensor in tensors)
        values = weight.reshape(tensors[0].shape).astype(np.float64)
        bias += offset[features] @ values
        weight[:] = (factor[features, None] * values).reshape(-1)
    return unscaled


def _format_layers(names: list[str]) -> str:
    if not names:
        return "none"
    return f"layer{'s' if len(names) > 1 else ''} {join_first(names, MAX_LISTED_NAMES)}"

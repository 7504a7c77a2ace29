"""Warm start: initializing a model's weights from a safetensors file."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, safe_open

from nodes.builtin.data import Schema, Transform
from nodes.builtin.models.file import FACTOR, MEAN, MODEL_FILE, read_tabular_schema
from nodes.builtin.models.graph import INPUT_VERTEX, feature_indices
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.merging import Slice
from nodes.builtin.models.layers.sequences import DenseEmbedding
from nodes.builtin.models.layers.sparse import SparseEmbedding
from nodes.builtin.models.layers.wrappers import unwrap
from nodes.builtin.models.model import Model
from nodes.errors import ModelError
from paramserver.base import Floats, join_first, regular_file_size
from paramserver.checkpoint import MappedRows
from paramserver.errors import BadCheckpoint

MAX_LISTED_NAMES = 6
MAX_RESCALE = 5.0
"""The limit on the changes in standardization for which a warm start adjusts the loaded weights.

A feature's weights are not adjusted if its standard deviation grew by more than this factor, or if its
mean moved by more than this many standard deviations. They would be extrapolating far outside the range
that they were trained on.
"""


def warm_start(model: Model, path: Path, weights: Floats, schema: Schema) -> str:
    """Load the tensors of a file that match the model's by name and shape.

    Classes, a language model's characters and the features of tabular data are matched by name too. The
    weights of a new feature start at 0, so that it does not disturb what was learned.

    If both the file's model and the new data use standardized features, the dense layers that read
    the features directly are rescaled to the new mean and standard deviation.

    Args:
        model: The model to initialize.
        path: A safetensors file.
        weights: The initial weights, float32 [model.size]; updated in place.
        schema: The description of the new data.

    Returns:
        A log line that lists the randomly initialized layers, the frozen layers, and the layers
        that could not be rescaled. It also counts the `matching_rows`, which the caller uploads.

    Raises:
        ModelError: The file is unreadable, no tensor matches, or a matching tensor is not finite.
    """
    classes, features = schema.class_names, _match_features(model, path, schema)
    try:
        regular_file_size(path)
        with safe_open(path, "numpy") as file:
            shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118
            known = _class_indices(file.metadata() or {}) if classes else {}
            axes = _class_axes(model) if known else {}
            needed = {tensor.name: list(tensor.shape) for tensor in model.layout}
            for name, axis in axes.items():
                if needed[name][axis] == model.outputs:  # unless vocab_size reserves more rows
                    needed[name][axis] = len(known)
            for name, (_, width) in features.items():
                needed[name][0] = width
            matched = [t for t in model.layout if shapes.get(t.name) == needed[t.name]]
            shared = [index for index, name in enumerate(classes) if name in known]
            if not shared:  # nothing of these layers applies to other classes
                matched = [tensor for tensor in matched if tensor.name not in axes]
            for tensor in matched:
                values = np.asarray(file.get_tensor(tensor.name), np.float32)
                if not np.isfinite(values).all():
                    raise ModelError(f"model.weights: {path}: tensor {tensor.name} is not finite")
                if tensor.name in features:
                    order = features[tensor.name][0]
                    values = np.where(order[:, None] >= 0, values[order], np.float32(0))
                target = weights[tensor.span].reshape(tensor.shape)
                if (axis := axes.get(tensor.name, -1)) < 0:
                    target[...] = values
                    continue
                indices = [known[classes[index]] for index in shared]
                np.moveaxis(target, axis, 0)[shared] = np.moveaxis(values, axis, 0)[indices]
            old = Transform()
            if shapes.get(MEAN) == shapes.get(FACTOR) == [model.inputs]:
                old = Transform(mean=file.get_tensor(MEAN), factor=file.get_tensor(FACTOR))
    except FileNotFoundError:
        raise ModelError(f"model.weights: {path}: no such file") from None
    except IsADirectoryError:
        raise ModelError(
            f"model.weights: {path}: is a directory: pass a file, such as {path / MODEL_FILE}"
        ) from None
    except OSError as error:
        text = error.strerror or error
        raise ModelError(f"model.weights: {path}: cannot be read: {text}") from None
    except (SafetensorError, ValueError, TypeError, IndexError) as error:
        raise ModelError(f"model.weights: {path}: not a valid safetensors file: {error}") from None
    rows = matching_rows(model, path)
    if not matched and not rows:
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
    if model.sparse_tables:
        counts = [f"{len(rows.get(name, ())):,} in layer {name}" for name in model.sparse_tables]
        text += f"; rows: {join_first(counts, MAX_LISTED_NAMES)}"
    if moved := _moved_fields(model, path, schema):
        text += (
            f"; the columns {join_first(moved, MAX_LISTED_NAMES)} take the places of others in that "
            "file, so a layer that reads the embeddings by position must adapt"
        )
    if axes and (new := [repr(name) for name in classes if name not in known]):
        noun = "characters" if model.positions > 1 else "classes"
        text += f"; new {noun}: {join_first(new, MAX_LISTED_NAMES)}"
    if not axes and any(known.get(name, index) != index for index, name in enumerate(classes)):
        text += (
            "; the classes are in another order than in that file, and are matched by position, "
            "because the output layer is not dense"
        )
    if unscaled := _rescale(model, weights, names, old, schema.transform):
        text += (
            f"; features are scaled differently than in that file for {_format_layers(unscaled)}: "
            "scale them yourself, and set data.standardize = false"
        )
    return text


def matching_rows(model: Model, path: Path) -> dict[str, MappedRows]:
    """Memory-map the sparse tables of a file that match the model's tables by name and row width.

    Raises:
        ModelError: The file is unreadable, or its row tensors are malformed.
    """
    try:
        tables = MappedRows.open(path) if model.sparse_tables else {}
    except BadCheckpoint as error:
        raise ModelError(f"model.weights: {error}") from None
    dims = {name: spec.dim for name, spec in model.sparse_tables.items()}
    return {name: rows for name, rows in tables.items() if dims.get(name) == rows.dim}


def _match_features(
    model: Model, path: Path, schema: Schema
) -> dict[str, tuple[npt.NDArray[np.intp], int]]:
    """Match the features of the new tabular data with the features of a model file, by name.

    Returns:
        A mapping with an entry for the weight tensor of each dense layer that reads the model's input.
        An entry holds the row of the file's tensor for each new feature (-1 if the file lacks the
        feature), and the number of rows that the file's tensor must have. The mapping is empty if the
        features are unchanged, or if either side is not tabular.

    Raises:
        ModelError: The features differ, and another kind of layer reads them by position.
    """
    base = read_tabular_schema(path) if schema.tabular is not None else None
    if base is None or base.tabular is None or schema.tabular is None:
        return {}
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    old, new = (load_pipeline(one).feature_names() for one in (base.tabular, schema.tabular))
    if old == new:
        return {}
    index = {name: row for row, name in enumerate(old)}
    rows = np.array([index.get(name, -1) for name in new], np.intp)
    shared, matches = (rows >= 0).any(), {}
    for vertex, tensors in zip(model.vertices, model.vertex_tensors, strict=False):
        if all(source.vertex != INPUT_VERTEX for source in vertex.sources):
            continue
        # A time-distributed layer is narrower than the input, and so has no row for each feature.
        if isinstance(layer := unwrap(vertex.layer), Dense) and layer.width == model.inputs:
            # If no feature is shared, a width of -1 matches no tensor, so the layer keeps its random
            # initial weights.
            matches[tensors[0].name] = rows, len(old) if shared else -1
        elif shared:
            raise ModelError(
                f"model.weights: {path}: the data's features differ from that model's, and layer "
                f"{vertex.name} reads them by position: use the same columns and categories"
            )
    return matches


def _moved_fields(model: Model, path: Path, schema: Schema) -> list[str]:
    """Return the quoted names of the id columns that have changed position since the file's model.

    A `sparse_embedding` layer outputs its embeddings in column order, so the layers after it were
    trained with another column at each of these positions. The result is empty for a model without such
    a layer.
    """
    by_position = any(isinstance(unwrap(one.layer), SparseEmbedding) for one in model.vertices)
    base = read_tabular_schema(path) if by_position and schema.tabular is not None else None
    if base is None or base.tabular is None or schema.tabular is None:
        return []
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    old, new = (load_pipeline(one).id_columns for one in (base.tabular, schema.tabular))
    return [repr(name) for name, before in zip(new, old, strict=False) if name != before]


def _class_indices(metadata: Mapping[str, str]) -> dict[str, int]:
    """Return the index of each class name in a model file's metadata.

    The result is empty if the file was written by another program.
    """
    if not metadata.get("format", "").startswith("paramserver-model/"):
        return {}
    names = dict(json.loads(metadata.get("model", "{}"))).get("class_names", ())
    return {name: index for index, name in enumerate(names)}


def _class_axes(model: Model) -> dict[str, int]:
    """Find the tensors that have one entry per class, and return their class axis by tensor name."""
    axes: dict[str, int] = {}
    for index, vertex in enumerate(model.vertices):
        tensors, layer = model.vertex_tensors[index], unwrap(vertex.layer)
        if isinstance(layer, Dense) and index in model.output_vertices:
            axes |= {tensor.name: len(tensor.shape) - 1 for tensor in tensors}
        elif isinstance(layer, DenseEmbedding) and model.positions > 1:
            axes[tensors[0].name] = 0
    return axes


def _rescale(
    model: Model, weights: Floats, loaded: Collection[str], old: Transform, new: Transform
) -> list[str]:
    """Adjust the loaded weights to a change in the standardization of the features.

    The file's model was trained on features standardized by `old`. After the adjustment, a layer gives
    the same output for features standardized by `new`. Only plain dense layers can be adjusted.

    Returns:
        The names of the layers that read the features but could not be adjusted.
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

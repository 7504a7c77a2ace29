"""Warm start: initializing a model's weights from a safetensors file."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Schema
from nodes.builtin.models.file import MODEL_FILE, describe_pretrained, open_model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.merging import ElementwiseMerge
from nodes.builtin.models.layers.sequences import DenseEmbedding
from nodes.builtin.models.layers.sparse import SparseBag, SparseEmbedding
from nodes.builtin.models.layers.wrappers import unwrap
from nodes.builtin.models.model import Model
from nodes.errors import ModelError
from paramserver.base import Floats, join_first
from paramserver.checkpoint import MappedRows, TensorFile, write_rows
from paramserver.config import RowBlock
from paramserver.errors import BadCheckpoint

MAX_LISTED_NAMES = 6
NEW_CLASS_MARGIN = 10.0
"""How far the logit of a new class starts below the mean logit of the classes that a model has.

The class then has a probability below ``exp(-margin)`` for every input. A sparse model gets no margin,
because AdaGrad's steps shrink too fast to make up for it.
"""


def warm_start(
    model: Model, path: Path, weights: Floats, schema: Schema
) -> tuple[str, dict[str, MappedRows]]:
    """Load the tensors of a file that match the model's by name and shape.

    Classes, a language model's characters and the features of tabular data are matched by name too. The
    weights of a new feature start at 0, and a new class starts as improbable, so that neither disturbs
    what was learned.

    Args:
        model: The model to initialize.
        path: A safetensors file.
        weights: The initial weights, float32 [model.size]; updated in place.
        schema: The description of the new data.

    Returns:
        A log line that lists the randomly initialized layers, the frozen layers, and any
        difference in scaling; it is a warning if the loaded weights do not mean what they meant in the
        file. Then the `matching_rows` of the same version of the file, which the caller uploads.

    Raises:
        ModelError: The file is unreadable, no tensor matches, or a matching tensor is not finite.
    """
    file = _open(path)
    pretrained = describe_pretrained(file)
    base = pretrained.schema if pretrained else None
    classes = schema.labels
    features = _match_features(model, path, base, schema)
    known = _class_indices(base, schema)
    reconstructs = bool(features and pretrained and (pretrained.keys or {}).get("reconstruct"))
    reconstructs &= (schema.task, schema.outputs) == ("regression", schema.features)
    if base is not None and reconstructs:
        classes = _feature_names(schema)  # an autoencoder's outputs move with its features
        known = {name: index for index, name in enumerate(_feature_names(base))}
    try:
        shapes = {name: [*info.shape] for name, info in sorted(file.tensors.items())}
        axes = _class_axes(model) if known else {}
        needed = {tensor.name: list(tensor.shape) for tensor in model.layout}
        for name, axis in axes.items():
            if needed[name][axis] == model.outputs:  # unless vocab_size reserves more rows
                needed[name][axis] = len(known)
        if len(known) == 2:
            # For two classes, a sparse layer stores only the second logit; see `_both_logits`.
            needed |= {name: [1] for name in axes if shapes.get(name) == [1]}
        for name, (_, width) in features.items():
            needed[name][0] = width
        matched = [t for t in model.layout if shapes.get(t.name) == needed[t.name]]
        shared = [index for index, name in enumerate(classes) if name in known]
        if not shared:  # nothing of these layers applies to other classes
            matched = [tensor for tensor in matched if tensor.name not in axes]
        for tensor in matched:
            values = np.asarray(file.read(tensor.name), np.float32)
            if not np.isfinite(values).all():
                raise ModelError(f"model.weights: {path}: tensor {tensor.name} is not finite")
            if tensor.name in features:
                order = features[tensor.name][0]
                values = np.where(order[:, None] >= 0, values[order], np.float32(0))
            target = weights[tensor.span].reshape(tensor.shape)
            axis = axes.get(tensor.name, -1)
            if axis < 0:
                target[...] = values
                continue
            target = np.moveaxis(target, axis, 0)
            values = _both_logits(np.moveaxis(values, axis, 0), len(known))
            if reconstructs:
                target[...] = 0.0
            elif model.positions == 1:  # the logits of a multi-label model are independent
                mean = values.mean(axis=0) if schema.task == "classification" else 0.0
                has_margin = values.ndim == 1 and not model.sparse_tables
                target[...] = mean - (NEW_CLASS_MARGIN if has_margin else 0.0)
            target[shared] = values[[known[classes[index]] for index in shared]]
    except BadCheckpoint as error:
        raise ModelError(f"model.weights: {error}") from None
    except (ValueError, TypeError, IndexError) as error:
        raise ModelError(f"model.weights: {path}: not a valid safetensors file: {error}") from None
    rows = matching_rows(model, file, tuple(known), classes)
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
    if moved := _moved_fields(model, base, schema):
        text += (
            f"; the columns {join_first(moved, MAX_LISTED_NAMES)} take the places of others in that "
            "file, so a layer that reads the embeddings by position must adapt"
        )
    if axes and (new := [repr(name) for name in classes if name not in known]):
        if model.positions > 1:
            noun = "characters"
        elif reconstructs:
            noun = "outputs"
        else:
            noun = "classes"
        text += f"; new {noun}: {join_first(new, MAX_LISTED_NAMES)}"
    reordered = not axes and any(known.get(name, i) != i for i, name in enumerate(classes))
    if reordered:
        text += (
            "; the classes are in another order than in that file, and are matched by position, "
            "because the output layer is not dense"
        )
    differences = [] if base is None else _scaled_differently(base, schema)
    if differences:
        text += (
            f"; the {' and the '.join(differences)} are scaled differently than in that file, so "
            "training does not start from its predictions"
        )
    return f"warning: {text}" if moved or reordered or differences else text, rows


def _open(path: Path) -> TensorFile:
    if os.path.isdir(path):
        raise ModelError(
            f"model.weights: {path}: is a directory: pass a finished run's {MODEL_FILE}, or the "
            "file that `paramserver runs export` writes from a checkpoint"
        )
    try:
        return open_model(path)
    except ModelError as error:
        raise ModelError(f"model.weights: {error}") from None


def matching_rows(
    model: Model, file: TensorFile, old: tuple[str, ...] = (), new: tuple[str, ...] = ()
) -> dict[str, MappedRows]:
    """Return copies of the sparse tables of a file that match the model's by name and row width.

    A table with weights for each class is first rearranged from the ``old`` classes to the ``new``.

    Raises:
        ModelError: The file is unreadable, or its row tensors are corrupt.
        NotReady: The temporary directory has no room for a copy.
    """
    try:
        tables = MappedRows.open(file) if model.sparse_tables else {}
    except BadCheckpoint as error:
        raise ModelError(f"model.weights: {error}") from None
    if old != new and not set(old).isdisjoint(new):
        for index in _logit_vertices(model) - {INPUT_VERTEX}:
            layer = model.vertices[index].layer
            if isinstance(layer, SparseBag) and _has_class_weights(layer) and layer.table in tables:
                rearranged = _RearrangedRows(tables[layer.table], layer.bag.rank, old, new)
                tables[layer.table] = rearranged.copy()
    dims = {name: spec.dim for name, spec in model.sparse_tables.items()}
    return {name: rows for name, rows in tables.items() if dims.get(name) == rows.dim}


@dataclass(frozen=True)
class _RearrangedRows:
    """The `RowBlocks` of a `SparseBag` whose classes have changed from ``old`` to ``new``.

    A new class gets the mean of the old classes' weights, and of their ``rank`` factors.
    """

    rows: MappedRows
    rank: int
    old: Sequence[str]
    new: Sequence[str]

    @property
    def dim(self) -> int:
        return len(self.new) * (1 + self.rank)

    def __len__(self) -> int:
        return len(self.rows)

    def copy(self) -> MappedRows:
        """Return the rearranged table, or the original one if it belongs to another kind of layer."""
        units = self.rows.dim / (1 + self.rank)
        if units != len(self.old) and (units, len(self.old)) != (1, 2):
            return self.rows
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / MODEL_FILE
            write_rows(path, {self.rows.name: self})
            return MappedRows(TensorFile(path), self.rows.name, writable=False)

    def blocks(self) -> Iterator[RowBlock]:
        units = self.rows.dim // (1 + self.rank)
        for block in self.rows.blocks():
            parts = []
            for part in np.hsplit(block.values, [units]):  # the weights, and then the factors
                by_class = _both_logits(np.stack(np.hsplit(part, units)), len(self.old))
                by_name = dict(zip(self.old, by_class, strict=True))
                mean = by_class.mean(axis=0)
                parts += [by_name.get(name, mean) for name in self.new]
            yield RowBlock(block.keys, np.hstack(parts))


def _both_logits(values: Floats, classes: int) -> Floats:
    """Prepend the zeros that a sparse layer implies for the first of two classes, on the first axis."""
    is_implied = (len(values), classes) == (1, 2)
    return np.concatenate([np.zeros_like(values), values]) if is_implied else values


def _feature_names(schema: Schema) -> tuple[str, ...]:
    """Return the names of the features of tabular data."""
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    assert schema.tabular is not None
    return tuple(load_pipeline(schema.tabular).feature_names())


def _match_features(
    model: Model, path: Path, base: Schema | None, schema: Schema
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
    if base is None or base.tabular is None or schema.tabular is None:
        return {}
    old = _feature_names(base)
    new = _feature_names(schema)
    if old == new:
        return {}
    index = {name: row for row, name in enumerate(old)}
    # A category that is new to the vocabulary used to be one of its column's other categories.
    others = {
        f"{n.removesuffix(':other')}=": row for n, row in index.items() if n.endswith(":other")
    }
    for name in (name for name in new if name not in index):
        index[name] = next((row for start, row in others.items() if name.startswith(start)), -1)
    rows = np.array([index[name] for name in new], np.intp)
    shared = (rows >= 0).any()
    matches = {}
    for vertex, tensors in zip(model.vertices, model.vertex_tensors, strict=False):
        if all(source.vertex != INPUT_VERTEX for source in vertex.sources):
            continue
        # A time-distributed layer is narrower than the input, and so has no row for each feature.
        layer = unwrap(vertex.layer)
        if isinstance(layer, Dense) and layer.width == model.inputs:
            # If no feature is shared, a width of -1 matches no tensor, so the layer keeps its random
            # initial weights.
            matches[tensors[0].name] = rows, len(old) if shared else -1
        elif shared:
            raise ModelError(
                f"model.weights: {path}: the data's features differ from that model's, and layer "
                f"{vertex.name} reads them by position: use the same columns and categories"
            )
    return matches


def _moved_fields(model: Model, base: Schema | None, schema: Schema) -> list[str]:
    """Return the quoted names of the id columns that have changed position since the file's model.

    A `sparse_embedding` layer outputs its embeddings in column order, so the layers after it were
    trained with another column at each of these positions. The result is empty for a model without such
    a layer.
    """
    by_position = any(isinstance(unwrap(one.layer), SparseEmbedding) for one in model.vertices)
    if not by_position or base is None or base.tabular is None or schema.tabular is None:
        return []
    from nodes.builtin.data.tabular.model_inputs import load_pipeline  # slow to import

    old, new = (load_pipeline(one).id_columns for one in (base.tabular, schema.tabular))
    return [repr(name) for name, before in zip(new, old, strict=False) if name != before]


def _class_indices(base: Schema | None, schema: Schema) -> dict[str, int]:
    """Map the pretrained model's class names to indices. An empty result means matching by position.

    Classes are matched by position if the file was written by another program, or if only one side has
    names for them.
    """
    if base is None or not schema.labels:
        return {}
    named = base.class_names and schema.class_names
    if not named and set(base.labels).isdisjoint(schema.labels):
        return {}
    return {name: index for index, name in enumerate(base.labels)}


def _logit_vertices(model: Model) -> set[int]:
    """Return the output vertices, with a sum replaced by its terms if all have weights per class."""
    terms = set()
    pending = set(model.output_vertices)
    while pending:
        index = pending.pop()
        layer = None if index == INPUT_VERTEX else unwrap(model.vertices[index].layer)
        if isinstance(layer, ElementwiseMerge) and layer.kind == "add":
            pending.update(source.vertex for source in model.vertices[index].sources)
        elif _has_class_weights(layer):
            terms.add(index)
        else:
            return set(model.output_vertices)
    return terms


def _has_class_weights(layer: object) -> bool:
    """Return True if a layer has separate weights for each of its outputs."""
    is_full_bag = isinstance(layer, SparseBag) and layer.bag.units == layer.width
    return is_full_bag or isinstance(layer, Dense)


def _class_axes(model: Model) -> dict[str, int]:
    """Find the tensors that have one entry per class, and return their class axis by tensor name."""
    axes: dict[str, int] = {}
    logits = _logit_vertices(model)
    for index, vertex in enumerate(model.vertices):
        tensors = model.vertex_tensors[index]
        layer = unwrap(vertex.layer)
        if _has_class_weights(layer) and index in logits:
            axes |= {tensor.name: len(tensor.shape) - 1 for tensor in tensors}
        elif isinstance(layer, DenseEmbedding) and model.positions > 1:
            axes[tensors[0].name] = 0
    return axes


def _scaled_differently(base: Schema, schema: Schema) -> list[str]:
    """Return which of "features" and "targets" have another scale in the data than in the model."""
    if schema.tabular is None:
        features = base.tabular is not None or base.transform != schema.transform
    elif schema.inherited:  # preparing the data has reported each column
        features = base.tabular is None and base.features != schema.features
    else:  # a `Dataset` that was prepared without the model
        features = base.tabular is None or base.tabular.pipeline != schema.tabular.pipeline
    differences = []
    if features:
        differences.append("features")
    if base.task == schema.task and base.target != schema.target:
        differences.append("targets")
    return differences


def _format_layers(names: list[str]) -> str:
    if not names:
        return "none"
    return f"layer{'s' if len(names) > 1 else ''} {join_first(names, MAX_LISTED_NAMES)}"

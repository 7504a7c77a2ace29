"""Validation of a model's graph, on its own and against a dataset."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from nodes.builtin.data import Dataset, Schema
from nodes.builtin.data.encoded import Features
from nodes.builtin.models.backward_plan import BackwardPlan
from nodes.builtin.models.config import CLASSIFICATION_LOSSES, DISTANCE_LOSSES, ModelConfig
from nodes.builtin.models.graph import INPUT_VERTEX, Head, Vertex, feature_indices
from nodes.builtin.models.layers.elementwise import Gelu, Nonlinear, Softmax
from nodes.builtin.models.layers.sequences import Attention, DenseEmbedding, Lstm, Recurrent
from nodes.builtin.models.layers.sparse import SparseLayer
from nodes.builtin.models.layers.wrappers import unwrap
from nodes.errors import ModelError
from paramserver.base import pluralize


def check_outputs(
    config: ModelConfig,
    vertices: Sequence[Vertex],
    heads: Sequence[Head],
    outputs: int,
    positions: int,
) -> None:
    """Raise ModelError if an output does not match the targets or its loss, or a layer is unused."""
    noun = "classes" if heads[0].loss in CLASSIFICATION_LOSSES else "targets"
    expected = (outputs,) if positions == 1 else (positions, outputs)
    hint = "end with a dense layer, " + ("{}" if positions == 1 else "{ time_distributed = true }")
    for output, head in zip(config.output_configs, heads, strict=True):
        index, shape = head.source
        where = f"model.layers: the output ({output.layer})"
        if len(shape) != len(expected) or shape[:-1] != expected[:-1]:
            raise ModelError(f"{where} has shape {list(shape)}, expected {list(expected)}: {hint}")
        if index == INPUT_VERTEX:
            raise ModelError(f"{where} is the model's input: {hint}")
        if head.loss in DISTANCE_LOSSES:
            continue
        if vertices[index].layer.activation != "identity" or isinstance(
            unwrap(vertices[index].layer), Gelu | Nonlinear | Softmax
        ):
            raise ModelError(f"{where} has an activation, but the loss expects logits: {hint}")
    units = sum(head.source.shape[-1] for head in heads)
    if units != outputs:
        raise ModelError(
            f"model.layers.{config.output_configs[0].layer}.units: is {units}, but the data has "
            f"{outputs} {noun}: remove the key, or set it to {outputs}"
            if len(heads) == 1
            else f"model.outputs: have {units} units in total, but the data has {outputs} {noun}"
        )
    used = {head.source.vertex for head in heads}
    if len(used) < len(heads):
        raise ModelError("model.outputs: two outputs use the same layer: give each its own layer")
    for index, vertex in reversed(list(enumerate(vertices))):
        if index not in used:
            raise ModelError(f"model.layers: layer {vertex.name} is not connected to any output")
        used |= {source.vertex for source in vertex.sources}


def check_inputs(vertices: Sequence[Vertex], features: int) -> None:
    """Raise ModelError if the model would ignore either the ids or the dense features of the data.

    This check applies only to data that has ids.
    """
    if not any(isinstance(vertex.layer, SparseLayer) for vertex in vertices):
        raise ModelError(
            "model.layers: no layer reads the data's ids: add a sparse layer, such as "
            "embedding_bag, or set data.sparse = false"
        )
    if features and all(s.vertex != INPUT_VERTEX for vertex in vertices for s in vertex.sources):
        raise ModelError(
            f"model.layers: no layer reads the data's {pluralize(features, 'dense feature')}: "
            'concatenate "input" with the embeddings'
        )


def check_trainable(heads: Sequence[Head], plan: BackwardPlan) -> None:
    """Raise ModelError if one of the model's outputs does not depend on any trainable layer."""
    if not all(plan.requires_grad[head.source.vertex] for head in heads):
        raise ModelError(
            "model.layers: an output depends on no trainable layer: add or unfreeze one"
        )


def check_input_order(inputs: Sequence[str], schema: Schema) -> None:
    """Raise ModelError if columns are named after the model's ``inputs``, but are in another order.

    Each input is a range of the features, so it would get the column of another.
    """
    columns = schema.tabular.columns if schema.tabular is not None else ()
    longest = sorted(inputs, key=len, reverse=True)
    owners = (next((one for one in longest if name.startswith(one)), None) for name in columns)
    order = [inputs.index(owner) for owner in owners if owner is not None]
    if order != sorted(order):
        raise ModelError(
            f"model.inputs: are {', '.join(inputs)}, but the columns are in another order: list them "
            "in that order in data.columns"
        )


def check_data(vertices: Sequence[Vertex], heads: Sequence[Head], dataset: Dataset) -> None:
    """Raise ModelError, naming the key to change, if a layer or loss cannot accept the dataset."""
    schema = dataset.schema
    if schema.task != "regression" and len(heads) > 1:
        raise ModelError('model.outputs: multiple outputs require data.task = "regression"')
    stop = 0
    for head in heads:
        start = stop
        stop = stop + head.source.size
        if head.loss != "binary_cross_entropy":
            continue
        expects = "model.loss: binary_cross_entropy expects targets in [0, 1]"
        if schema.target is not None:
            raise ModelError(f"{expects}: set data.standardize_target = false")
        targets = dataset.manifest.targets
        low = min(targets.minimum[start:stop])
        high = max(targets.maximum[start:stop])
        if low < 0 or high > 1:
            raise ModelError(f"{expects}, but found {low if low < 0 else high:g}")
    for vertex in vertices:
        layer = unwrap(vertex.layer)
        where = f"model.layers: layer {vertex.name}"
        if isinstance(layer, Attention) and schema.positions > 1 and not layer.causal:
            raise ModelError(f"{where} attends to the tokens it must predict: set causal = true")
        if isinstance(layer, Lstm | Recurrent | Attention) and len(vertex.sources) > 1:
            mask = feature_indices(vertices, vertex.sources[1])
            if mask is not None and not schema.transform.is_unscaled(mask):
                raise ModelError(
                    f"{where} expects a mask of 0 and 1, but the mask is standardized: set "
                    "data.standardize = false, and scale the other features yourself"
                )
        if isinstance(layer, DenseEmbedding) and schema.positions == 1:
            columns = feature_indices(vertices, vertex.sources[0])
            if columns is not None and not _valid_ids(
                dataset.train.features(1024)[:, columns], layer
            ):
                raise ModelError(
                    f"{where} expects integer ids from 0 to {layer.vocab_size - 1}, but the data has "
                    "other values: set data.standardize = false, or increase vocab_size"
                )


def _valid_ids(ids: Features, layer: DenseEmbedding) -> bool:
    return bool((ids == np.floor(ids)).all() and ids.min() >= 0 and ids.max() < layer.vocab_size)

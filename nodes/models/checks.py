"""What a graph of layers must be, and what a model must be for its data."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from nodes.data import Dataset
from nodes.data.types import Features
from nodes.errors import ModelError
from nodes.models.config import CLASSIFICATION_LOSSES
from nodes.models.graph import INPUT_VERTEX
from nodes.models.layers import BatchNorm
from nodes.models.layers.elementwise import Gelu
from nodes.models.layers.sequences import Attention, Embedding, Lstm

if TYPE_CHECKING:
    from nodes.models.model import Model


def check_outputs(model: Model) -> None:
    """Refuse outputs that do not fit the answers or the losses, and layers that lead to no output.

    Raises:
        ModelError: the text names the layer.
    """
    what = "classes" if model.loss in CLASSIFICATION_LOSSES else "targets"
    units = sum(head.source.shape[-1] for head in model.heads)
    outputs, positions = model.outputs, model.positions
    wanted = (outputs,) if positions == 1 else (positions, outputs)
    last = "{}" if positions == 1 else "{ time_distributed = true }"
    for one, head in zip(model.config.output_configs, model.heads, strict=True):
        shape = head.source.shape
        if len(shape) != len(wanted) or shape[:-1] != wanted[:-1]:
            raise ModelError(
                f"model.layers: the output ({one.layer}) is {list(shape)}, but an answer is "
                f"{list(wanted)}: end with a dense layer, {last}"
            )
        layer = (
            None if head.source.vertex == INPUT_VERTEX else model.vertices[head.source.vertex].layer
        )
        if layer is None or layer.activation != "identity" or isinstance(layer, Gelu):
            raise ModelError(
                f"model.layers: the output ({one.layer}) is "
                + ("the data itself" if layer is None else "that of an activation")
                + f", but losses take plain numbers: end with a dense layer, {last}"
            )
    if units != outputs:
        name = model.config.output_configs[0].layer
        raise ModelError(
            f"model.layers.{name}.units: is {units}, but the data has {outputs} {what}: leave it out, "
            f"or set it to {outputs}"
            if len(model.heads) == 1
            else f"model.outputs: have {units} units together, but the data has {outputs} {what}"
        )
    if len(model.output_vertices) < len(model.heads):
        raise ModelError("model.outputs: two are the same layer: give each a layer of its own")
    leading = set(model.output_vertices)
    for index in range(len(model.vertices) - 1, -1, -1):
        if index not in leading:
            raise ModelError(
                f"model.layers: {model.vertices[index].name} leads to no output: no layer takes it"
            )
        leading |= {source.vertex for source in model.vertices[index].sources}


def check_trainable(model: Model) -> None:
    """Refuse a model that cannot learn, or through whose frozen normalization a gradient must pass.

    Raises:
        ModelError: the text names the layer.
    """
    if not all(model.backward_plan.requires_grad[index] for index in model.output_vertices):
        raise ModelError("model.layers: an output has no layer that learns: let one learn (frozen)")
    for vertex in model.vertices:
        below = [source.vertex for source in vertex.sources if source.vertex != INPUT_VERTEX]
        stands = vertex.frozen and isinstance(vertex.layer, BatchNorm)
        if stands and any(model.backward_plan.requires_grad[index] for index in below):
            raise ModelError(
                f"model.layers: {vertex.name} is a frozen batch_norm, but a layer below it learns: "
                "freeze that too, or let both learn"
            )


def check_data(model: Model, dataset: Dataset) -> None:
    """Refuse data that a model's layers or losses cannot take.

    Raises:
        ModelError: the text names the layer or the loss, and the key to change.
    """
    schema = dataset.schema
    if schema.task == "classification" and len(model.heads) > 1:
        raise ModelError(
            'model.outputs: several are for data.task = "regression", whose targets they share'
        )
    if any(head.loss == "binary_cross_entropy" for head in model.heads):
        if schema.target is not None:
            raise ModelError(
                "model.loss: binary_cross_entropy takes targets from 0 to 1 as they are: set "
                "data.standardize_target = false"
            )
        start = 0
        for head in model.heads:
            own = dataset.train_y[:, start : start + head.source.size]
            start += head.source.size
            if head.loss == "binary_cross_entropy" and (own.min() < 0 or own.max() > 1):
                raise ModelError(
                    f"model.loss: binary_cross_entropy takes targets from 0 to 1, but there is one of "
                    f"{own.min() if own.min() < 0 else own.max():g}"
                )
    for vertex in model.vertices:
        if isinstance(vertex.layer, Attention) and schema.positions > 1 and not vertex.layer.causal:
            raise ModelError(
                f"model.layers: {vertex.name} sees the characters that it has to guess: set causal = "
                "true"
            )
        if isinstance(vertex.layer, Lstm | Attention) and len(vertex.sources) > 1:
            mask = model.feature_indices(vertex.sources[1])
            if mask is not None and not schema.transform.keeps(mask):
                raise ModelError(
                    f"model.layers: {vertex.name} takes a mask of 0 and 1, but it is standardized: set "
                    "data.standardize = false, and bring the other features to one scale yourself"
                )
        if isinstance(vertex.layer, Embedding) and schema.positions == 1:
            ids = model.feature_indices(vertex.sources[0])
            if ids is not None:
                _check_ids(vertex.name, dataset.train_x[:1024, ids], vertex.layer.vocab_size)


def _check_ids(layer: str, ids: Features, vocab_size: int) -> None:
    if (ids != np.floor(ids)).any() or ids.min() < 0 or ids.max() >= vocab_size:
        raise ModelError(
            f"model.layers: {layer} takes whole numbers from 0 to {vocab_size - 1}, but the data has "
            "others: set data.standardize = false, or a larger vocabulary"
        )

"""A per-layer summary of a model: inputs, output shape and parameter count."""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import NamedTuple

from nodes.builtin.models.graph import INPUT_NAME, INPUT_VERTEX, VertexRef
from nodes.builtin.models.layers.interface import Shape
from nodes.builtin.models.model import Model


class LayerSummary(NamedTuple):
    """One row of a model summary.

    Attributes:
        name: The layer's name.
        type: The layer type.
        inputs: The name and per-example shape of each input.
        output: The per-example output shape.
        parameters: The number of parameters, not counting state such as running statistics.
        frozen: True if the layer is not trained.
        row_width: The number of weights in a row of a sparse layer; None for other layers.
        rows: The number of rows in a sparse layer's table, or None if the model is not trained. These
            rows are not counted in `parameters`.
    """

    name: str
    type: str
    inputs: tuple[tuple[str, Shape], ...]
    output: Shape
    parameters: int
    frozen: bool
    row_width: int | None
    rows: int | None


def summarize(model: Model, tables: Mapping[str, Sized] | None = None) -> list[LayerSummary]:
    """Return a summary of each layer of `model`, in order.

    If the model is trained, `tables` holds its sparse tables by name, so that their rows can be
    counted.
    """
    widths = {name: spec.dim for name, spec in model.sparse_tables.items()}
    counts = {name: len(table) for name, table in (tables or {}).items()}

    def describe(source: VertexRef) -> tuple[str, Shape]:
        name = INPUT_NAME if source.vertex == INPUT_VERTEX else model.vertices[source.vertex].name
        return name, source.shape

    return [
        LayerSummary(
            vertex.name,
            vertex.type,
            tuple(map(describe, vertex.sources)),
            vertex.layer.outputs,
            sum(weight.size for weight in vertex.layer.weights if not weight.state),
            vertex.frozen,
            widths.get(vertex.name),
            counts.get(vertex.name),
        )
        for vertex in model.vertices
    ]

"""What each layer of a model takes, makes and has."""

from __future__ import annotations

from typing import NamedTuple

from nodes.models.graph import INPUT_NAME, INPUT_VERTEX, Source
from nodes.models.layers import Shape
from nodes.models.model import Model


class LayerSummary(NamedTuple):
    """One layer: its name and type, the name and shape of each input, its output, its parameters."""

    name: str
    type: str
    inputs: tuple[tuple[str, Shape], ...]
    output: Shape
    parameters: int
    frozen: bool


def summarize(model: Model) -> list[LayerSummary]:
    """Return a row for each layer, in their order."""

    def named(source: Source) -> tuple[str, Shape]:
        return INPUT_NAME if source.vertex == INPUT_VERTEX else model.vertices[
            source.vertex
        ].name, source.shape

    return [
        LayerSummary(
            vertex.name,
            vertex.type,
            tuple(map(named, vertex.sources)),
            vertex.layer.outputs,
            sum(weight.size for weight in vertex.layer.weights if not weight.state),
            vertex.frozen,
        )
        for vertex in model.vertices
    ]

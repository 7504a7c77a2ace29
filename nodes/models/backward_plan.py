"""The way of values and gradients through a model's graph, and how long each is needed.

Steps are the forward passes of all layers, the loss, and the backward passes in opposite order.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nodes.models.buffer_plan import LiveRange
from nodes.models.graph import INPUT_VERTEX, Source, Vertex


@dataclass(frozen=True)
class BackwardPlan:
    """What the backward pass does at each vertex.

    ``requires_grad`` is True if the vertex or one below it has weights that learn. ``fused`` is True if the
    only layer above multiplies by the derivative of the vertex's activation. ``first`` has the edges
    (vertex, input) whose gradient is the first to reach a layer below; further ones are added.
    """

    requires_grad: tuple[bool, ...]
    fused: tuple[bool, ...]
    first: frozenset[tuple[int, int]]

    @classmethod
    def of(cls, vertices: Sequence[Vertex], ends: Collection[int]) -> BackwardPlan:
        """Find the way through vertices, whose outputs are those of ``ends``."""
        requires_grad: list[bool] = []
        above: list[list[tuple[int, int]]] = [[] for _ in vertices]
        for index, vertex in enumerate(vertices):
            below = [source.vertex for source in vertex.sources if source.vertex != INPUT_VERTEX]
            own = bool(vertex.layer.weights) and not vertex.frozen
            requires_grad.append(own or any(requires_grad[one] for one in below))
            for place, source in enumerate(vertex.sources):
                if source.vertex != INPUT_VERTEX:
                    above[source.vertex].append((index, place))
        fused = tuple(
            index not in ends
            and len(edges) == 1
            and vertices[edges[0][0]].layer.fuses_activation_grad
            for index, edges in enumerate(above)
        )
        first = {max(edges) for index, edges in enumerate(above) if edges and index not in ends}
        return cls(tuple(requires_grad), fused, frozenset(first))

    def adds(self, index: int, place: int, source: Source) -> bool:
        """Return True if the gradient by an input of a vertex is added to what is there."""
        return (
            source.vertex != INPUT_VERTEX
            and self.requires_grad[source.vertex]
            and (index, place) not in self.first
        )


class VertexBuffers(NamedTuple):
    """The buffers of a vertex for a minibatch; those that it does not need have no size."""

    output: LiveRange
    gradient: LiveRange
    kept: LiveRange
    scratch: LiveRange
    scratch_back: LiveRange
    spare: LiveRange
    """For gradients that are added to what reached a layer below before."""


def live_ranges(
    vertices: Sequence[Vertex],
    ends: Collection[int],
    flow: BackwardPlan,
    rows: int,
    *,
    training: bool,
) -> list[VertexBuffers]:
    """Return what each vertex needs for so many rows, and in which steps."""
    loss = len(vertices)
    back = [2 * loss - index for index in range(loss)]
    until = [loss if index in ends else index for index in range(loss)]
    begun = [loss if index in ends else 2 * loss + 1 for index in range(loss)]
    for index, vertex in enumerate(vertices):
        runs_back = training and flow.requires_grad[index]
        for source in vertex.sources:
            if source.vertex != INPUT_VERTEX:
                last = back[index] if runs_back else index
                until[source.vertex] = max(until[source.vertex], last)
                begun[source.vertex] = min(begun[source.vertex], back[index])
        needs_output = vertex.layer.needs_output or (
            vertex.layer.activation != "identity" and not flow.fused[index]
        )
        if runs_back and needs_output:
            until[index] = back[index]
    found = []
    for index, vertex in enumerate(vertices):
        layer, runs_back = vertex.layer, training and flow.requires_grad[index]
        size = rows * math.prod(layer.outputs)
        scratch = layer.scratch_size(rows, training=training)
        last = back[index]
        added = sum(
            rows * source.size
            for place, source in enumerate(vertex.sources)
            if flow.adds(index, place, source)
        )
        found.append(
            VertexBuffers(
                output=LiveRange(size, index, until[index]),
                gradient=LiveRange(size if runs_back else 0, begun[index], last),
                kept=LiveRange(layer.saved_size(rows), index, last if runs_back else index),
                scratch=LiveRange(scratch, index, index),
                scratch_back=LiveRange(scratch if runs_back else 0, last, last),
                spare=LiveRange(added if runs_back else 0, last, last),
            )
        )
    return found

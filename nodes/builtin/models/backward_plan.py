"""Static analysis of a model's graph: how gradients flow, and how long each buffer is live."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nodes.builtin.models.buffer_plan import LiveRange
from nodes.builtin.models.graph import INPUT_VERTEX, Vertex, VertexRef
from nodes.builtin.models.layers.sparse import SparseLayer


@dataclass(frozen=True)
class BackwardPlan:
    """The work of the backward pass at each vertex.

    Attributes:
        requires_grad: Per vertex, whether it or one of its ancestors has trainable weights.
        fused: For each vertex, True if a single vertex consumes its output and applies the derivative
            of its activation. That saves a separate kernel launch.
        first_edges: The edges (consumer, input slot) that are the first to write their source's
            gradient in the backward pass. All other edges accumulate into that gradient.
    """

    requires_grad: tuple[bool, ...]
    fused: tuple[bool, ...]
    first_edges: frozenset[tuple[int, int]]

    @classmethod
    def build(cls, vertices: Sequence[Vertex], outputs: Collection[int]) -> BackwardPlan:
        """Return the plan for topologically sorted `vertices`.

        `outputs` holds the indices of the vertices that produce the model's outputs.
        """
        requires_grad: list[bool] = []
        consumers: list[list[tuple[int, int]]] = [[] for _ in vertices]
        for index, vertex in enumerate(vertices):
            has_weights = bool(vertex.layer.weights) or isinstance(vertex.layer, SparseLayer)
            requires_grad.append(has_weights and not vertex.frozen)
            for slot, source in enumerate(vertex.sources):
                if source.vertex != INPUT_VERTEX:
                    requires_grad[index] |= requires_grad[source.vertex]
                    consumers[source.vertex].append((index, slot))
        fused = tuple(
            i not in outputs
            and len(edges) == 1
            and vertices[edges[0][0]].layer.fuses_activation_grad
            for i, edges in enumerate(consumers)
        )
        first = {max(edges) for i, edges in enumerate(consumers) if edges and i not in outputs}
        return cls(tuple(requires_grad), fused, frozenset(first))

    def accumulates(self, index: int, slot: int, source: VertexRef) -> bool:
        """Return True if a vertex must add to its source's gradient instead of overwriting it.

        That is the case if the loss or another consumer of the same source writes the gradient earlier
        in the backward pass. `source` is input number `slot` of the vertex `index`.
        """
        needs_grad = source.vertex != INPUT_VERTEX and self.requires_grad[source.vertex]
        return needs_grad and (index, slot) not in self.first_edges

    def accumulated_size(self, index: int, sources: Sequence[VertexRef]) -> int:
        """Return the scratch space, in elements per example, for a vertex's input gradients.

        Only the `sources` for which `accumulates` is True need this space. Their gradients are computed
        there, and then added to the source's gradient.
        """
        return sum(s.size for slot, s in enumerate(sources) if self.accumulates(index, slot, s))


class VertexBuffers[Buffer](NamedTuple):
    """The buffers of one vertex for a minibatch, or their live ranges. An unused one has size 0.

    Attributes:
        output: The layer's output.
        grad_output: The gradient of the loss with respect to that output.
        saved: Values that the forward pass saves for the backward pass.
        forward_scratch: Workspace of the forward pass.
        backward_scratch: Workspace of the backward pass.
        partial_grads: Input gradients, until they are accumulated into their source's gradient.
    """

    output: Buffer
    grad_output: Buffer
    saved: Buffer
    forward_scratch: Buffer
    backward_scratch: Buffer
    partial_grads: Buffer


def live_ranges(
    vertices: Sequence[Vertex],
    outputs: Collection[int],
    plan: BackwardPlan,
    rows: int,
    *,
    training: bool,
) -> list[VertexBuffers[LiveRange]]:
    """Return the size and live range of each vertex's buffers, for minibatches of `rows` examples.

    Operations are numbered in execution order: the forward pass of each vertex, the loss, then the
    backward passes in reverse order.
    """
    loss = len(vertices)
    backward = [2 * loss - index for index in range(loss)]
    last_read = [loss if index in outputs else index for index in range(loss)]
    first_grad = [loss if index in outputs else 2 * loss + 1 for index in range(loss)]
    for index, vertex in enumerate(vertices):
        layer = vertex.layer
        has_backward = training and plan.requires_grad[index]
        for source in vertex.sources:
            if source.vertex != INPUT_VERTEX:
                last = backward[index] if has_backward else index
                last_read[source.vertex] = max(last_read[source.vertex], last)
                first_grad[source.vertex] = min(first_grad[source.vertex], backward[index])
        unfused_activation = layer.activation != "identity" and not plan.fused[index]
        if has_backward and (layer.needs_output or unfused_activation):
            last_read[index] = backward[index]
    buffers = []
    for index, vertex in enumerate(vertices):
        layer = vertex.layer
        has_backward = training and plan.requires_grad[index]
        size = rows * math.prod(layer.outputs)
        last = backward[index]
        scratch = layer.scratch_size(rows, training=training)
        partial = rows * plan.accumulated_size(index, vertex.sources)
        buffers.append(
            VertexBuffers(
                output=LiveRange(size, index, last_read[index]),
                grad_output=LiveRange(size if has_backward else 0, first_grad[index], last),
                saved=LiveRange(layer.saved_size(rows), index, last if has_backward else index),
                forward_scratch=LiveRange(scratch, index, index),
                backward_scratch=LiveRange(scratch if has_backward else 0, last, last),
                partial_grads=LiveRange(partial if has_backward else 0, last, last),
            )
        )
    return buffers

"""Execution of a model's forward and backward passes on an engine."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain, islice, pairwise

import numpy as np
import numpy.typing as npt

from nodes.builtin.models.backward_plan import VertexBuffers, live_ranges
from nodes.builtin.models.buffer_plan import assign_offsets
from nodes.builtin.models.graph import INPUT_VERTEX, VertexRef
from nodes.builtin.models.layers.interface import InputGrad, LayerContext
from nodes.builtin.models.model import Model, merge_spans
from nodes.builtin.models.row_buffers import RowBuffers
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.activations import activate_gradient
from paramserver_kernels.ops.vectors import affine, fill

FIRST_STREAM_ID = 16
"""The id of the random stream of a model's first vertex.

Vertex i uses the stream `FIRST_STREAM_ID + i`, so two dropout layers never draw the same numbers. The
lower ids are reserved for `nodes.run.sampling`.
"""


class Parameters:
    """A model's weights or their gradient, as one flat device vector with the table's layout.

    Attributes:
        flat: float32 [model.size].
        layers: For each vertex, its tensors as views of `flat`.
    """

    def __init__(self, model: Model, flat: Array) -> None:
        self.flat = flat
        self.layers = [[tensor.view(flat) for tensor in group] for group in model.vertex_tensors]


@dataclass(frozen=True, slots=True)
class ActivationPlan:
    """The memory layout of a minibatch's buffers in one array.

    Attributes:
        regions: (offset, size) of every buffer, vertex by vertex, in the order of `VertexBuffers`.
        total: The array's size in elements.
        rows: The largest minibatch, in examples.
        training: Whether the buffers of the backward pass are included.
    """

    regions: tuple[tuple[int, int], ...]
    total: int
    rows: int
    training: bool


def plan_activations(model: Model, rows: int, *, training: bool) -> ActivationPlan:
    """Lay out a minibatch's buffers, so that buffers that are never live together share memory.

    Args:
        model: The model to run.
        rows: The largest minibatch, in examples.
        training: Whether to include the buffers of the backward pass.

    Returns:
        The layout, for `Activations`.
    """
    vertices = model.vertices
    outputs = model.output_vertices
    per_vertex = live_ranges(vertices, outputs, model.backward_plan, rows, training=training)
    buffers = [buffer for group in per_vertex for buffer in group]
    offsets, total = assign_offsets(buffers)
    regions = tuple(zip(offsets, (b.size for b in buffers), strict=True))
    return ActivationPlan(regions, total, rows, training)


@dataclass(frozen=True, slots=True)
class Segment:
    """Consecutive vertices whose forward or backward passes run without interruption.

    A vertex reads no weights and writes no gradients but those of its own tensors. So a segment can run
    as soon as those tensors have arrived, and its backward pass finishes their part of the gradient.

    Attributes:
        vertices: The indices of the vertices.
        spans: The (start, stop) ranges of their tensors in the flat vector. Trainable and non-trainable
            tensors lie apart, so there are up to two.
        state_spans: The part of `spans` that only the backward pass reads: the running statistics of
            layers that are not frozen. They lie at the end of the flat vector, so they may arrive last.
        forward_spans: The rest of `spans`.
    """

    vertices: range
    spans: tuple[tuple[int, int], ...]
    state_spans: tuple[tuple[int, int], ...]
    forward_spans: tuple[tuple[int, int], ...]


def plan_segments(model: Model, size: int) -> list[Segment]:
    """Divide a model's vertices into segments that have at least `size` parameters each.

    A model with fewer parameters is one segment. `Model.extras` belong to no segment.
    """
    groups = model.vertex_tensors[:-1]
    sizes = [sum(tensor.size for tensor in group) for group in groups]
    edges = [0]
    taken = 0
    left = sum(sizes)
    for index, own in enumerate(sizes):
        if own and min(taken, left) >= size:
            edges.append(index)
            taken = 0
        taken += own
        left -= own
    trained = (group for group, v in zip(groups, model.vertices, strict=True) if not v.frozen)
    state = {tensor for tensor in chain(*trained) if tensor.offset >= model.size - model.state}
    segments = []
    for start, stop in pairwise([*edges, len(groups)]):
        tensors = set(chain(*groups[start:stop]))
        spans = map(merge_spans, (tensors, tensors & state, tensors - state))
        segments.append(Segment(range(start, stop), *spans))
    return segments


class Activations:
    """Runs a model's forward and backward passes, and owns their buffers.

    Methods only enqueue work on the engine. A returned array is valid until the next pass.

    Args:
        engine: The engine to compute on.
        model: The model to run.
        plan: The buffer layout, from `plan_activations`.

    Attributes:
        sparse: The device arrays of the sparse layers, which the caller loads before each pass. It is
            None if the model has no sparse layer.
    """

    def __init__(self, engine: Engine, model: Model, plan: ActivationPlan) -> None:
        self._engine = engine
        self._model = model
        memory = engine.empty((plan.total,))
        views = (memory.view(offset, (size,)) for offset, size in plan.regions)
        count = len(VertexBuffers._fields)
        self._buffers = [VertexBuffers(*islice(views, count)) for _ in model.vertices]
        self._rng_state = engine.staging((4,), np.int32)
        self.sparse: RowBuffers | None = None
        if model.sparse_tables:
            self.sparse = RowBuffers(engine, model, plan.rows, training=plan.training)

    def set_rng_stream(self, state: npt.NDArray[np.int32]) -> None:
        """Upload the random state that the next training step's layers draw their numbers from.

        `state` is the result of `paramserver_kernels.ops.random.rng_state`.
        """
        self._rng_state.put(state)

    def forward(self, x: Array, parameters: Parameters, *, training: bool) -> list[Array]:
        """Enqueue the forward pass of `x` [rows, inputs], and return the output of each head."""
        self.forward_vertices(range(len(self._model.vertices)), x, parameters, training=training)
        return self.outputs(x.shape[0])

    def forward_vertices(
        self, vertices: range, x: Array, parameters: Parameters, *, training: bool
    ) -> None:
        """Enqueue the forward pass of some vertices. All earlier vertices must have been enqueued."""
        for index in vertices:
            ctx = self._context(index, x, parameters, training=training)
            self._model.vertices[index].layer.forward(ctx)

    def outputs(self, rows: int) -> list[Array]:
        """Return each head's output [rows, ...] from the last forward pass."""
        sources = (head.source for head in self._model.heads)
        return [self._buffers[vertex].output.view(0, (rows, *shape)) for vertex, shape in sources]

    def layer_input(self, index: int, x: Array, parameters: Parameters) -> Array:
        """Return the input of the vertex `index`, by running the earlier vertices on `x`.

        Those vertices run in inference mode.
        """
        self.forward_vertices(range(index), x, parameters, training=False)
        return self._read(self._model.vertices[index].sources[0], x)

    def grad_output(self, head: int, rows: int) -> Array:
        """Return the buffer that receives the loss's gradient with respect to a head's output."""
        source = self._model.heads[head].source
        return self._buffers[source.vertex].grad_output.view(0, (rows, *source.shape))

    def backward(
        self, vertices: range, x: Array, parameters: Parameters, gradients: Parameters
    ) -> None:
        """Enqueue the backward pass of `vertices`, which writes their tensors in `gradients`.

        The caller must first enqueue `forward` on the same `x`, the losses, which fill the
        `grad_output` buffers, and the backward pass of all later vertices.
        """
        engine = self._engine
        rows = x.shape[0]
        plan = self._model.backward_plan
        for index in reversed(vertices):
            vertex = self._model.vertices[index]
            layer = vertex.layer
            if vertex.frozen:
                for gradient in gradients.layers[index]:
                    fill(engine, gradient, 0.0)
            if not plan.requires_grad[index]:
                continue
            ctx = self._context(index, x, parameters, gradients, training=True)
            grad_output = self._buffers[index].grad_output.view(0, ctx.out.shape)
            if layer.activation != "identity" and not plan.fused[index]:
                activate_gradient(engine, layer.activation, grad_output, ctx.out, grad_output)
            grads = [self._grad_input(index, slot, rows) for slot in range(len(vertex.sources))]
            layer.backward(ctx, grad_output, grads)
            for slot, (source, grad) in enumerate(zip(vertex.sources, grads, strict=True)):
                if grad is not None and plan.accumulates(index, slot, source):
                    total = self._buffers[source.vertex].grad_output.view(0, grad.out.shape)
                    affine(engine, grad.out, total, accumulate=True)

    def _grad_input(self, index: int, slot: int, rows: int) -> InputGrad | None:
        """Return where the vertex `index` writes the gradient of its input number `slot`.

        The result is None if that input needs no gradient.
        """
        plan = self._model.backward_plan
        sources = self._model.vertices[index].sources
        source = sources[slot].vertex
        shape = (rows, *sources[slot].shape)
        if source == INPUT_VERTEX or not plan.requires_grad[source]:
            return None
        if (index, slot) in plan.first_edges:
            layer = self._model.vertices[source].layer
            activation = layer.activation if plan.fused[source] else "identity"
            return InputGrad(self._buffers[source].grad_output.view(0, shape), activation)
        offset = rows * plan.accumulated_size(index, sources[:slot])
        return InputGrad(self._buffers[index].partial_grads.view(offset, shape), "identity")

    def _read(self, source: VertexRef, x: Array) -> Array:
        """Return the vertex output or model input that `source` refers to, in the source's shape."""
        array = x if source.vertex == INPUT_VERTEX else self._buffers[source.vertex].output
        return array.view(0, (x.shape[0], *source.shape))

    def _context(
        self,
        index: int,
        x: Array,
        weights: Parameters,
        grads: Parameters | None = None,
        *,
        training: bool,
    ) -> LayerContext:
        """Return the arguments for a pass of the vertex `index`.

        They are for the backward pass if `grads` is given, and for the forward pass otherwise.
        """
        vertex = self._model.vertices[index]
        rows = x.shape[0]
        layer = vertex.layer
        scratch = self._buffers[index].forward_scratch
        weight_grads = None
        if grads is not None:
            scratch = self._buffers[index].backward_scratch
            if not vertex.frozen:
                weight_grads = grads.layers[index]
        return LayerContext(
            self._engine,
            tuple(self._read(source, x) for source in vertex.sources),
            self._buffers[index].output.view(0, (rows, *layer.outputs)),
            weights.layers[index],
            weight_grads,
            self._buffers[index].saved.view(0, (layer.saved_size(rows),)),
            scratch.view(0, (layer.scratch_size(rows, training=training),)),
            self._rng_state.array,
            FIRST_STREAM_ID + index,
            training and not vertex.frozen,
            self.sparse.arrays(rows) if self.sparse and not vertex.sources else {},
        )

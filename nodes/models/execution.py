"""A model on a device: parameters as views of a flat vector, and a minibatch's buffers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from nodes.models.backward_plan import live_ranges
from nodes.models.buffer_plan import LiveRange, assign_offsets
from nodes.models.graph import INPUT_VERTEX, Source
from nodes.models.layers import InputGrad, LayerContext
from nodes.models.model import Model
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops.activations import activate_gradient
from paramserver_kernels.ops.vectors import affine, fill

PURPOSE = 16
"""The first purpose of a model's random numbers: `nodes.data.sampling` has those below."""


class Parameters:
    """A flat vector [size] on the device like the cluster's table, and each layer's views of it."""

    def __init__(self, model: Model, flat: Array) -> None:
        self.flat = flat
        self.layers = [
            [self.flat.view(tensor.offset, tensor.shape) for tensor in places]
            for places in model.vertex_tensors
        ]


@dataclass(frozen=True, slots=True)
class ActivationPlan:
    """Where the buffers of a minibatch lie in one array of ``total`` elements.

    ``places`` has (offset, size) for the six of each vertex, in the order of `nodes.models.backward_plan.VertexBuffers`.
    """

    places: tuple[tuple[int, int], ...]
    total: int


def plan_activations(model: Model, rows: int, *, training: bool) -> ActivationPlan:
    """Plan the buffers of minibatches of up to ``rows`` rows, with a backward pass if ``training``."""
    wanted = live_ranges(
        model.vertices, model.output_vertices, model.backward_plan, rows, training=training
    )
    needs: list[LiveRange] = [need for room in wanted for need in room]
    offsets, total = assign_offsets(needs)
    sizes = (need.size for need in needs)
    return ActivationPlan(tuple(zip(offsets, sizes, strict=True)), total)


class Activations:
    """Every layer's output for a minibatch, and in training the gradients by the outputs.

    They lie in one array by a plan: those that are not needed at the same time share memory.

    Args:
        engine: where to compute.
        model: what to compute.
        plan: the places of the buffers, from `plan_activations`.
    """

    def __init__(self, engine: Engine, model: Model, plan: ActivationPlan) -> None:
        self._engine = engine
        self._model = model
        memory = engine.empty((plan.total,))
        views = [memory.view(offset, (size,)) for offset, size in plan.places]
        each = [views[start : start + 6] for start in range(0, len(views), 6)]
        self._outputs, self._deltas, self._kept, self._scratch, self._scratch_back, self._spare = (
            [part[place] for part in each] for place in range(6)
        )
        self._stream = engine.staging((4,), np.int32)

    def set_rng_stream(self, stream: npt.NDArray[np.int32]) -> None:
        """Choose the random numbers of the next step, from `paramserver_kernels.ops.random.rng_state`."""
        self._stream.put(stream)

    def forward(self, x: Array, parameters: Parameters, *, training: bool) -> list[Array]:
        """Enqueue the forward pass of x [rows, inputs]; return the model's outputs."""
        for index, vertex in enumerate(self._model.vertices):
            vertex.layer.forward(
                self._visit(index, x, parameters, self._scratch[index], training=training)
            )
        return self.outputs(x.shape[0])

    def outputs(self, rows: int) -> list[Array]:
        """Return the model's outputs of the last forward pass."""
        heads = self._model.heads
        return [
            self._outputs[head.source.vertex].view(0, (rows, *head.source.shape)) for head in heads
        ]

    def layer_input(self, index: int, x: Array, parameters: Parameters) -> Array:
        """Enqueue what predictions have below a vertex for x; return its first input.

        It stays until something else is enqueued over these arrays.
        """
        for lower in range(index):
            self._model.vertices[lower].layer.forward(
                self._visit(lower, x, parameters, self._scratch[lower], training=False)
            )
        return self._seen(self._model.vertices[index].sources[0], x)

    def grad_output(self, head: int, rows: int) -> Array:
        """Return the buffer for a loss's gradient by an output of the model."""
        source = self._model.heads[head].source
        return self._deltas[source.vertex].view(0, (rows, *source.shape))

    def backward(self, x: Array, parameters: Parameters, gradients: Parameters) -> None:
        """Enqueue the backward pass, after the forward pass of the same x and the losses."""
        engine, rows, flow = self._engine, x.shape[0], self._model.backward_plan
        for index in range(len(self._model.vertices) - 1, -1, -1):
            vertex = self._model.vertices[index]
            layer, by = vertex.layer, gradients.layers[index]
            if vertex.frozen:
                for one in by:
                    fill(engine, one, 0.0)
            if not flow.requires_grad[index]:
                continue
            ctx = self._visit(index, x, parameters, self._scratch_back[index], training=True)
            grad_output = self._deltas[index].view(0, ctx.out.shape)
            if layer.activation != "identity" and not flow.fused[index]:
                activate_gradient(engine, layer.activation, grad_output, ctx.out, grad_output)
            below = [
                self._below(index, place, source, rows)
                for place, source in enumerate(vertex.sources)
            ]
            layer.backward(ctx, grad_output, None if vertex.frozen else by, below)
            self._add_up(index, below, rows)

    def _below(self, index: int, place: int, source: Source, rows: int) -> InputGrad | None:
        """Return where a layer writes the gradient by an input; None if nothing below learns."""
        flow = self._model.backward_plan
        if source.vertex == INPUT_VERTEX or not flow.requires_grad[source.vertex]:
            return None
        shape = (rows, *source.shape)
        if (index, place) in flow.first:
            layer = self._model.vertices[source.vertex].layer
            activation = layer.activation if flow.fused[source.vertex] else "identity"
            return InputGrad(self._deltas[source.vertex].view(0, shape), activation)
        before = self._model.vertices[index].sources[:place]
        at = sum(
            rows * one.size for number, one in enumerate(before) if flow.adds(index, number, one)
        )
        return InputGrad(self._spare[index].view(at, shape), "identity")

    def _add_up(self, index: int, below: Sequence[InputGrad | None], rows: int) -> None:
        """Add those gradients of a layer that are not the first to reach the layer below."""
        for place, source in enumerate(self._model.vertices[index].sources):
            to = below[place]
            if to is not None and self._model.backward_plan.adds(index, place, source):
                out = self._deltas[source.vertex].view(0, to.out.shape)
                affine(self._engine, to.out, out, accumulate=True)

    def _seen(self, source: Source, x: Array) -> Array:
        """Return a vertex's output, or the data, in the shape in which a layer takes it."""
        array = x if source.vertex == INPUT_VERTEX else self._outputs[source.vertex]
        return array.view(0, (x.shape[0], *source.shape))

    def _visit(
        self, index: int, x: Array, parameters: Parameters, scratch: Array, *, training: bool
    ) -> LayerContext:
        vertex, rows = self._model.vertices[index], x.shape[0]
        layer = vertex.layer
        return LayerContext(
            self._engine,
            tuple(self._seen(source, x) for source in vertex.sources),
            self._outputs[index].view(0, (rows, *layer.outputs)),
            parameters.layers[index],
            self._kept[index].view(0, (layer.saved_size(rows),)),
            scratch.view(0, (layer.scratch_size(rows, training=training),)),
            self._stream.array,
            PURPOSE + index,
            training and not vertex.frozen,
        )

"""Layers for sequences [steps, features]: embeddings, masks, recurrence and self-attention."""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    SameShapeLayer,
    Shape,
    Weight,
    as_matrix,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.cell import STANDARD_CELL, CellActivations
from paramserver_kernels.ops.attention import attention, attention_gradient, attention_saved_size
from paramserver_kernels.ops.embedding import embedding, embedding_gradient
from paramserver_kernels.ops.lstm import (
    LstmWeights,
    lstm,
    lstm_gradient,
    lstm_saved_size,
    lstm_workspace_size,
)
from paramserver_kernels.ops.nonlinearities import any_differs
from paramserver_kernels.ops.recurrent import (
    Cell,
    recurrent,
    recurrent_gradient,
    recurrent_workspace_size,
)
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.vectors import add_row, affine, fill


@dataclass(frozen=True)
class DenseEmbedding(BaseLayer):
    """Looks up rows of `weight` [vocab_size, units] by integer id."""

    inputs: Shape
    vocab_size: int
    units: int

    @property
    def outputs(self) -> Shape:
        """The output shape: the input shape followed by `units`."""
        return (*self.inputs, self.units)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The embedding table, `weight` [vocab_size, units]."""
        return (Weight("weight", (self.vocab_size, self.units), fans=(self.units, self.units)),)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the lookup."""
        embedding(ctx.engine, ctx.weights[0], ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the embedding table. The ids get a zero gradient."""
        if ctx.grad_weights is not None:
            embedding_gradient(ctx.engine, grad_output, ctx.inputs[0], ctx.grad_weights[0])
        _zero_grads(ctx, grad_inputs)


@dataclass(frozen=True)
class PositionEmbedding(SameShapeLayer):
    """Adds a learned vector to each time step of a sequence [steps, features]."""

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The position vectors, `weight` [steps, features]."""
        return (Weight("weight", self.shape, fans=(self.shape[-1], self.shape[-1])),)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the addition of the position vectors."""
        size = math.prod(self.shape)
        x = as_matrix(ctx.inputs[0], size)
        out = as_matrix(ctx.out, size)
        add_row(ctx.engine, x, ctx.weights[0].view(0, (size,)), out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the position vectors and the input."""
        size = math.prod(self.shape)
        if ctx.grad_weights is not None:
            column_sum(
                ctx.engine, as_matrix(grad_output, size), ctx.grad_weights[0].view(0, (size,))
            )
        grad_input = grad_inputs[0]
        if grad_input is not None:
            affine(ctx.engine, grad_output, grad_input.out)


@dataclass(frozen=True)
class _Recurrence(BaseLayer):
    """The shapes of a recurrent layer, which reads a sequence [steps, features]."""

    steps: int
    features: int
    units: int

    @property
    def outputs(self) -> Shape:
        """The output shape, [steps, units]: the hidden state after each time step."""
        return self.steps, self.units

    @property
    def multiply_adds(self) -> int:
        """One multiply-add for each weight and time step."""
        return self.steps * sum(weight.size for weight in self.weights)

    @property
    def serial_steps(self) -> int:
        """The number of time steps."""
        return self.steps


@dataclass(frozen=True)
class Lstm(_Recurrence):
    """An LSTM (Hochreiter and Schmidhuber 1997) over a sequence [steps, features].

    An optional second input [steps] is a mask: a time step with mask 0 leaves the state unchanged.
    The gates are in PyTorch's order: input, forget, cell, output.
    """

    activations: CellActivations = STANDARD_CELL

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The input weights `weight`, the hidden-state weights `recurrent`, and `bias`."""
        gates = 4 * self.units
        return (
            Weight("weight", (self.features, gates), fans=(self.features, self.units)),
            Weight("recurrent", (self.units, gates), fans=(self.units, self.units)),
            Weight("bias", (gates,)),
        )

    def saved_size(self, rows: int) -> int:
        """Return the size of the saved gates and cell states of all time steps."""
        return lstm_saved_size(rows, self.steps, self.units)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace that carries values between time steps."""
        return lstm_workspace_size(rows, self.units)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the recurrence over all time steps."""
        weights = LstmWeights(*ctx.weights)
        arrays = (ctx.inputs[0], ctx.out, ctx.saved, ctx.scratch)
        lstm(ctx.engine, weights, *arrays, mask=_mask(ctx), activations=self.activations)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue backpropagation through time."""
        lstm_gradient(
            ctx.engine,
            LstmWeights(*ctx.weights),
            grad_output,
            ctx.inputs[0],
            ctx.saved,
            ctx.scratch,
            LstmWeights(*ctx.grad_weights) if ctx.grad_weights is not None else None,
            grad_input=grad_inputs[0].out if grad_inputs[0] is not None else None,
            mask=_mask(ctx),
            activations=self.activations,
        )
        _zero_grads(ctx, grad_inputs[1:])


@dataclass(frozen=True)
class Recurrent(_Recurrence):
    """A simple RNN or a GRU over a sequence [steps, features], with a mask as in `Lstm`.

    `paramserver_kernels.ops.recurrent` has the equations.
    """

    cell: Cell

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameters, named after the equations in `paramserver_kernels.ops.recurrent`.

        Every cell has `weight` (W), `bias` (b) and `recurrent` (U). A GRU also has `candidate` (V) and,
        with `reset_after`, `recurrent_bias` (c) and `candidate_bias` (d).
        """
        names = ("weight", "bias", "recurrent", "candidate", "recurrent_bias", "candidate_bias")
        shapes = self.cell.weight_shapes(self.features, self.units)
        return tuple(
            Weight(name, shape, fans=(shape[0], self.units) if len(shape) == 2 else None)
            for name, shape in zip(names, shapes, strict=False)
        )

    def saved_size(self, rows: int) -> int:
        """Return the size of the saved inputs, gates and states of all time steps."""
        return self.cell.saved_size(rows, self.steps, self.features, self.units)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace that carries values between time steps."""
        return recurrent_workspace_size(rows, self.steps, self.units)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the recurrence over all time steps."""
        arrays = ctx.inputs[0], ctx.out, ctx.saved, ctx.scratch
        recurrent(ctx.engine, self.cell, ctx.weights, *arrays, mask=_mask(ctx))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue backpropagation through time."""
        recurrent_gradient(
            ctx.engine,
            self.cell,
            ctx.weights,
            grad_output,
            ctx.saved,
            ctx.scratch,
            ctx.grad_weights,
            grad_input=grad_inputs[0].out if grad_inputs[0] is not None else None,
            mask=_mask(ctx),
        )
        _zero_grads(ctx, grad_inputs[1:])


@dataclass(frozen=True)
class Mask(BaseLayer):
    """Computes a padding mask [steps] from a sequence [steps] or [steps, features].

    The mask is 0 at the time steps whose features all equal `value`, and 1 at the others.
    """

    inputs: Shape
    value: float

    @property
    def outputs(self) -> Shape:
        """The output shape, [steps]."""
        return self.inputs[:1]

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the comparison of each time step's features with `value`."""
        x = as_matrix(ctx.inputs[0], math.prod(self.inputs[1:]))
        any_differs(ctx.engine, x, self.value, ctx.out.view(0, (ctx.out.size,)))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Set the input's gradient to zero, because the mask is not differentiable."""
        _zero_grads(ctx, grad_inputs)


@dataclass(frozen=True)
class Attention(BaseLayer):
    """Multi-head scaled dot-product attention (Vaswani et al. 2017), without the projections.

    The input [steps, 3 * units] is the concatenated query, key and value of each time step. With
    `causal`, a time step attends only to itself and earlier ones. An optional second input [steps]
    is a mask: time steps with mask 0 are not attended to.
    """

    steps: int
    units: int
    heads: int
    causal: bool
    needs_output = True

    @property
    def outputs(self) -> Shape:
        """The output shape, [steps, units]."""
        return self.steps, self.units

    @property
    def multiply_adds(self) -> int:
        """The multiply-adds per example of the attention scores and the weighted sum of the values."""
        return 2 * self.steps**2 * self.units

    def saved_size(self, rows: int) -> int:
        """Return the size of the saved log-sum-exp of each query's attention scores."""
        return attention_saved_size(rows, self.steps, self.heads)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the attention of all heads."""
        arrays = ctx.inputs[0], ctx.out, ctx.saved
        attention(ctx.engine, *arrays, heads=self.heads, causal=self.causal, mask=_mask(ctx))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the queries, keys and values."""
        grad_input = grad_inputs[0]
        if grad_input is not None:
            arrays = grad_output, ctx.inputs[0], ctx.out, ctx.saved, grad_input.out
            mask = _mask(ctx)
            attention_gradient(ctx.engine, *arrays, heads=self.heads, causal=self.causal, mask=mask)
        _zero_grads(ctx, grad_inputs[1:])


def _mask(ctx: LayerContext) -> Array | None:
    """Return the layer's mask, which is its optional second input."""
    return ctx.inputs[1] if len(ctx.inputs) > 1 else None


def _zero_grads(ctx: LayerContext, grad_inputs: InputGrads) -> None:
    """Zero the gradients of ids and masks, in case they come from a trainable layer."""
    for grad_input in grad_inputs:
        if grad_input is not None:
            fill(ctx.engine, grad_input.out, 0.0)

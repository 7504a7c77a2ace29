"""Layers of sequences [steps, features]: embedding, long short-term memory, self-attention."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, Weight, as_matrix
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.attention import attention, attention_gradient, attention_saved_size
from paramserver_kernels.ops.embedding import embedding, embedding_gradient
from paramserver_kernels.ops.lstm import (
    LstmWeights,
    lstm,
    lstm_gradient,
    lstm_saved_size,
    lstm_workspace_size,
)
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.vectors import add_row, affine, fill


@dataclass(frozen=True)
class Embedding(Layer):
    """Rows of ``weight[vocabulary, units]`` by ids, which are whole numbers from 0."""

    inputs: Shape
    vocab_size: int
    units: int

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (*self.inputs, self.units)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The table."""
        return (Weight("weight", (self.vocab_size, self.units), fans=(self.units, self.units)),)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the lookup."""
        embedding(ctx.engine, ctx.weights[0], ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by the table. Ids have none."""
        if grad_weights is not None:
            embedding_gradient(ctx.engine, grad_output, ctx.inputs[0], grad_weights[0])
        _clear(ctx, grad_inputs)


@dataclass(frozen=True)
class PositionEmbedding(Layer):
    """Learned numbers, added to every example: one vector for each step of a sequence."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape

    @property
    def weights(self) -> tuple[Weight, ...]:
        """One vector a step."""
        return (Weight("weight", self.shape, fans=(self.shape[-1], self.shape[-1])),)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the sum."""
        size = math.prod(self.shape)
        x, out = as_matrix(ctx.inputs[0], size), as_matrix(ctx.out, size)
        add_row(ctx.engine, x, ctx.weights[0].view(0, (size,)), out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradients."""
        size = math.prod(self.shape)
        if grad_weights is not None:
            column_sum(ctx.engine, as_matrix(grad_output, size), grad_weights[0].view(0, (size,)))
        if (to := grad_inputs[0]) is not None:
            affine(ctx.engine, grad_output, to.out)


@dataclass(frozen=True)
class Lstm(Layer):
    """Long short-term memory over a sequence; a second input [steps] masks steps by 0.

    At a masked step the state is carried on. The gates stand in PyTorch's order: input, forget,
    candidate, output.
    """

    steps: int
    features: int
    units: int

    @property
    def outputs(self) -> Shape:
        """The state after each step."""
        return self.steps, self.units

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The weights by the input and by the state before, and the bias."""
        gates = 4 * self.units
        return (
            Weight("weight", (self.features, gates), fans=(self.features, self.units)),
            Weight("recurrent", (self.units, gates), fans=(self.units, self.units)),
            Weight("bias", (gates,)),
        )

    def saved_size(self, rows: int) -> int:
        """Keep gates and cells of all steps."""
        return lstm_saved_size(rows, self.steps, self.units)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Hold what one step passes to the next."""
        return lstm_workspace_size(rows, self.units)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue all steps."""
        x, *masks = ctx.inputs
        mask = masks[0] if masks else None
        weights = LstmWeights(*ctx.weights)
        lstm(ctx.engine, weights, x, ctx.out, ctx.saved, ctx.scratch, mask=mask)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue all steps backwards."""
        x, *masks = ctx.inputs
        lstm_gradient(
            ctx.engine,
            LstmWeights(*ctx.weights),
            grad_output,
            x,
            ctx.saved,
            ctx.scratch,
            LstmWeights(*grad_weights) if grad_weights is not None else None,
            grad_input=grad_inputs[0].out if grad_inputs[0] is not None else None,
            mask=masks[0] if masks else None,
        )
        _clear(ctx, grad_inputs[1:])


@dataclass(frozen=True)
class Attention(Layer):
    """Scaled dot-product attention over queries, keys and values, side by side in each step.

    With ``causal`` a step sees itself and those before it. A second input [steps] hides steps by 0.
    """

    steps: int
    units: int
    heads: int
    causal: bool
    needs_output = True

    @property
    def outputs(self) -> Shape:
        """What each step gathered."""
        return self.steps, self.units

    def saved_size(self, rows: int) -> int:
        """Keep what the gradient needs of the softmax."""
        return attention_saved_size(rows, self.steps, self.heads)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the attention of all heads."""
        x, *masks = ctx.inputs
        attention(
            ctx.engine,
            x,
            ctx.out,
            ctx.saved,
            heads=self.heads,
            causal=self.causal,
            mask=masks[0] if masks else None,
        )

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by queries, keys and values."""
        x, *masks = ctx.inputs
        if (to := grad_inputs[0]) is not None:
            attention_gradient(
                ctx.engine,
                grad_output,
                x,
                ctx.out,
                ctx.saved,
                to.out,
                heads=self.heads,
                causal=self.causal,
                mask=masks[0] if masks else None,
            )
        _clear(ctx, grad_inputs[1:])


def _clear(ctx: LayerContext, grad_inputs: Sequence[InputGrad | None]) -> None:
    """Give ids and masks the gradient zero, in case that they come from a layer with weights."""
    for to in grad_inputs:
        if to is not None:
            fill(ctx.engine, to.out, 0.0)

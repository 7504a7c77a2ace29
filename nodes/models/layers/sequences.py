"""Layers of sequences [steps, features]: embedding, long short-term memory, self-attention."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit, Weight, folded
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
    vocabulary: int
    units: int

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (*self.inputs, self.units)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The table."""
        return (Weight("weight", (self.vocabulary, self.units), fans=(self.units, self.units)),)

    def forward(self, visit: Visit) -> None:
        """Enqueue the lookup."""
        embedding(visit.engine, visit.weights[0], visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by the table. Ids have none."""
        if gradients is not None:
            embedding_gradient(visit.engine, delta, visit.inputs[0], gradients[0])
        _clear(visit, below)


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

    def forward(self, visit: Visit) -> None:
        """Enqueue the sum."""
        size = math.prod(self.shape)
        x, out = folded(visit.inputs[0], size), folded(visit.out, size)
        add_row(visit.engine, x, visit.weights[0].view(0, (size,)), out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradients."""
        size = math.prod(self.shape)
        if gradients is not None:
            column_sum(visit.engine, folded(delta, size), gradients[0].view(0, (size,)))
        if (to := below[0]) is not None:
            affine(visit.engine, delta, to.out)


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

    def kept(self, rows: int) -> int:
        """Keep gates and cells of all steps."""
        return lstm_saved_size(rows, self.steps, self.units)

    def scratch(self, rows: int, *, training: bool) -> int:
        """Hold what one step passes to the next."""
        return lstm_workspace_size(rows, self.units)

    def forward(self, visit: Visit) -> None:
        """Enqueue all steps."""
        x, *masks = visit.inputs
        mask = masks[0] if masks else None
        weights = LstmWeights(*visit.weights)
        lstm(visit.engine, weights, x, visit.out, visit.kept, visit.scratch, mask=mask)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue all steps backwards."""
        x, *masks = visit.inputs
        lstm_gradient(
            visit.engine,
            LstmWeights(*visit.weights),
            delta,
            x,
            visit.kept,
            visit.scratch,
            LstmWeights(*gradients) if gradients is not None else None,
            grad_input=below[0].out if below[0] is not None else None,
            mask=masks[0] if masks else None,
        )
        _clear(visit, below[1:])


@dataclass(frozen=True)
class Attention(Layer):
    """Scaled dot-product attention over queries, keys and values, side by side in each step.

    With ``causal`` a step sees itself and those before it. A second input [steps] hides steps by 0.
    """

    steps: int
    units: int
    heads: int
    causal: bool
    rereads = True

    @property
    def outputs(self) -> Shape:
        """What each step gathered."""
        return self.steps, self.units

    def kept(self, rows: int) -> int:
        """Keep what the gradient needs of the softmax."""
        return attention_saved_size(rows, self.steps, self.heads)

    def forward(self, visit: Visit) -> None:
        """Enqueue the attention of all heads."""
        x, *masks = visit.inputs
        attention(
            visit.engine,
            x,
            visit.out,
            visit.kept,
            heads=self.heads,
            causal=self.causal,
            mask=masks[0] if masks else None,
        )

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by queries, keys and values."""
        x, *masks = visit.inputs
        if (to := below[0]) is not None:
            attention_gradient(
                visit.engine,
                delta,
                x,
                visit.out,
                visit.kept,
                to.out,
                heads=self.heads,
                causal=self.causal,
                mask=masks[0] if masks else None,
            )
        _clear(visit, below[1:])


def _clear(visit: Visit, below: Sequence[Below | None]) -> None:
    """Give ids and masks the gradient zero, in case that they come from a layer with weights."""
    for to in below:
        if to is not None:
            fill(visit.engine, to.out, 0.0)

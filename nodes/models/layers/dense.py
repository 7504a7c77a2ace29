"""Dense layers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, Weight, as_matrix
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.max_norm import max_norm, max_norm_gradient


@dataclass(frozen=True)
class Dense(Layer):
    """A dense layer: ``activation(x @ weight[inputs, units] + bias[units])``.

    ``steps`` is the length of a sequence [steps, features] at each of whose steps it is applied alone.
    Otherwise it takes all numbers of an example, whatever their shape. The norm of each unit's weights
    is at most ``max_norm``.
    """

    inputs: Shape
    units: int
    activation: str = "identity"
    steps: int | None = None
    max_norm: float | None = None
    fuses_activation_grad = True

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (self.units,) if self.steps is None else (self.steps, self.units)

    @property
    def width(self) -> int:
        """How many numbers one product takes."""
        return math.prod(self.inputs) // (self.steps or 1)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Weight and bias."""
        weight = Weight("weight", (self.width, self.units), fans=(self.width, self.units))
        return weight, Weight("bias", (self.units,))

    def saved_size(self, rows: int) -> int:
        """Keep the weights that it computes with, if they are bounded."""
        return self.width * self.units if self.max_norm is not None else 0

    def _weight(self, ctx: LayerContext) -> Array:
        """Return the weights that it computes with."""
        own = ctx.weights[0]
        return own if self.max_norm is None else ctx.saved.view(0, own.shape)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the product with bias and activation."""
        weight, bias = self._weight(ctx), ctx.weights[1]
        if self.max_norm is not None:
            max_norm(ctx.engine, ctx.weights[0], weight, limit=self.max_norm)
        x, out = as_matrix(ctx.inputs[0], self.width), as_matrix(ctx.out, self.units)
        ctx.engine.matmul(x, weight, out, Epilogue(bias, self.activation))

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the products that are its gradients."""
        x, by = as_matrix(ctx.inputs[0], self.width), as_matrix(grad_output, self.units)
        if grad_weights is not None:
            own, to_bias = grad_weights
            ctx.engine.matmul(x, by, own, layout="tn", column_sums=to_bias)
            if self.max_norm is not None:
                max_norm_gradient(ctx.engine, own, ctx.weights[0], own, limit=self.max_norm)
        if (to := grad_inputs[0]) is not None:
            epilogue = Epilogue(derivative=(to.activation, x))
            out = as_matrix(to.out, self.width)
            ctx.engine.matmul(by, self._weight(ctx), out, epilogue, layout="nt")

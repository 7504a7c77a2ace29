"""The dense (fully connected) layer."""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    Shape,
    Weight,
    as_matrix,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.ops.max_norm import max_norm, max_norm_gradient


@dataclass(frozen=True)
class Dense(BaseLayer):
    """A fully connected layer: `activation(x @ weight + bias)`.

    Attributes:
        inputs: One example's shape. It is flattened unless `steps` is set.
        units: The number of output features.
        activation: The activation applied to the output.
        steps: If set, the input is a sequence [steps, features], and the layer is applied to each
            time step independently.
        max_norm: If set, the forward pass rescales each unit's weight vector to at most this L2
            norm (max-norm regularization: Srivastava et al. 2014).
    """

    inputs: Shape
    units: int
    activation: str = "identity"
    steps: int | None = None
    max_norm: float | None = None
    fuses_activation_grad = True

    @property
    def outputs(self) -> Shape:
        """The output shape: [units], or [steps, units] for a sequence."""
        return (self.units,) if self.steps is None else (self.steps, self.units)

    @property
    def width(self) -> int:
        """The number of input features per example, or per time step of a sequence."""
        return math.prod(self.inputs) // (self.steps or 1)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameters `weight` [width, units] and `bias` [units]."""
        weight = Weight("weight", (self.width, self.units), fans=(self.width, self.units))
        return weight, Weight("bias", (self.units,))

    @property
    def multiply_adds(self) -> int:
        """The multiply-adds of one example's forward pass: its input elements times `units`."""
        return math.prod(self.inputs) * self.units

    def saved_size(self, rows: int) -> int:
        """Return the size of the rescaled weight matrix, which is saved only with `max_norm`."""
        return self.width * self.units if self.max_norm is not None else 0

    def _weight(self, ctx: LayerContext) -> Array:
        """Return the effective weight matrix: the rescaled copy if `max_norm` is set."""
        weight = ctx.weights[0]
        return weight if self.max_norm is None else ctx.saved.view(0, weight.shape)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the matrix multiplication with bias and activation."""
        weight = self._weight(ctx)
        bias = ctx.weights[1]
        if self.max_norm is not None:
            max_norm(ctx.engine, ctx.weights[0], weight, limit=self.max_norm)
        x = as_matrix(ctx.inputs[0], self.width)
        out = as_matrix(ctx.out, self.units)
        ctx.engine.matmul(x, weight, out, Epilogue(bias, self.activation))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the weight, the bias and the input."""
        x = as_matrix(ctx.inputs[0], self.width)
        dy = as_matrix(grad_output, self.units)
        if ctx.grad_weights is not None:
            grad, grad_bias = ctx.grad_weights
            ctx.engine.matmul(x, dy, grad, layout="tn", column_sums=grad_bias)
            if self.max_norm is not None:
                max_norm_gradient(ctx.engine, grad, ctx.weights[0], grad, limit=self.max_norm)
        grad_input = grad_inputs[0]
        if grad_input is not None:
            epilogue = Epilogue(derivative=(grad_input.activation, x))
            out = as_matrix(grad_input.out, self.width)
            ctx.engine.matmul(dy, self._weight(ctx), out, epilogue, layout="nt")

"""Elementwise layers: activations, constant scaling and dropout."""

from __future__ import annotations

from dataclasses import dataclass

from nodes.models.layers.interface import InputGrads, LayerContext, SameShapeLayer
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.activations import activate, gelu, gelu_gradient
from paramserver_kernels.ops.random import dropout
from paramserver_kernels.ops.vectors import affine


@dataclass(frozen=True)
class Activation(SameShapeLayer):
    """A standalone activation whose derivative can be computed from its output."""

    activation: str = "identity"

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        activate(ctx.engine, self.activation, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Copy `grad_output`, which the caller already multiplied by the activation's derivative."""
        if (grad_input := grad_inputs[0]) is not None:
            affine(ctx.engine, grad_output, grad_input.out)


@dataclass(frozen=True)
class Gelu(SameShapeLayer):
    """The exact (erf) Gaussian error linear unit (Hendrycks and Gimpel 2016)."""

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        gelu(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        if (grad_input := grad_inputs[0]) is not None:
            gelu_gradient(ctx.engine, grad_output, ctx.inputs[0], grad_input.out)


@dataclass(frozen=True)
class Affine(SameShapeLayer):
    """Computes `x * scale + shift` for constant `scale` and `shift`."""

    scale: float = 1.0
    shift: float = 0.0

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the scaling and the shift."""
        affine(ctx.engine, ctx.inputs[0], ctx.out, scale=self.scale, shift=self.shift)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        if (grad_input := grad_inputs[0]) is not None:
            affine(ctx.engine, grad_output, grad_input.out, scale=self.scale)


@dataclass(frozen=True)
class Dropout(SameShapeLayer):
    """Dropout (Srivastava et al. 2014), active only in training.

    An example's mask depends on the seed, the epoch and its position in the epoch, not on the worker.
    """

    rate: float
    is_stochastic = True

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue dropout in training mode, and a copy otherwise."""
        self._mask(ctx, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Apply the forward pass's mask to the gradient."""
        if (grad_input := grad_inputs[0]) is not None:
            self._mask(ctx, grad_output, grad_input.out)

    def _mask(self, ctx: LayerContext, x: Array, out: Array) -> None:
        if ctx.training:
            dropout(ctx.engine, x, out, ctx.rng_state, rate=self.rate, stream_id=ctx.stream_id)
        else:
            affine(ctx.engine, x, out)

"""Layers that work on each element: activations, scaling, dropout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.activations import activate, gelu, gelu_gradient
from paramserver_kernels.ops.random import dropout
from paramserver_kernels.ops.vectors import affine


@dataclass(frozen=True)
class _Elementwise(Layer):
    """A layer whose output has the shape of its input."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape


@dataclass(frozen=True)
class Activation(_Elementwise):
    """An activation of its own, whose derivative follows from its output."""

    activation: str = "identity"

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        activate(ctx.engine, self.activation, ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Pass the gradient on, which was multiplied by the derivative before."""
        if (to := grad_inputs[0]) is not None:
            affine(ctx.engine, grad_output, to.out)


@dataclass(frozen=True)
class Gelu(_Elementwise):
    """The Gaussian error linear unit, in its exact form."""

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        gelu(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := grad_inputs[0]) is not None:
            gelu_gradient(ctx.engine, grad_output, ctx.inputs[0], to.out)


@dataclass(frozen=True)
class Affine(_Elementwise):
    """``x * scale + shift`` with constants."""

    scale: float = 1.0
    shift: float = 0.0

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the product and the sum."""
        affine(ctx.engine, ctx.inputs[0], ctx.out, scale=self.scale, shift=self.shift)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := grad_inputs[0]) is not None:
            affine(ctx.engine, grad_output, to.out, scale=self.scale)


@dataclass(frozen=True)
class Dropout(_Elementwise):
    """Dropout, in training alone; an example's mask depends on its place in the epoch."""

    rate: float
    is_stochastic = True

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the mask, or a copy."""
        self._mask(ctx, ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the same mask for the gradient."""
        if (to := grad_inputs[0]) is not None:
            self._mask(ctx, grad_output, to.out)

    def _mask(self, ctx: LayerContext, x: Array, out: Array) -> None:
        if ctx.training:
            engine, stream = ctx.engine, ctx.stream
            dropout(engine, x, out, stream, rate=self.rate, stream_id=ctx.purpose)
        else:
            affine(ctx.engine, x, out)

"""Elementwise layers: activations, constant scaling and dropout."""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    InputGrads,
    LayerContext,
    SameShapeLayer,
    Shape,
    Weight,
    as_matrix,
    only_grad,
)
from nodes.builtin.models.layers.rearranging import broadcast_view
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops.activations import activate, gelu, gelu_gradient, softmax
from paramserver_kernels.ops.merge import combine
from paramserver_kernels.ops.nonlinearities import (
    Nonlinearity,
    nonlinearity,
    nonlinearity_gradient,
    softmax_gradient,
)
from paramserver_kernels.ops.random import dropout
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.strided import gather, scatter
from paramserver_kernels.ops.vectors import affine, difference, fill

_RELU = Nonlinearity("relu")


@dataclass(frozen=True)
class Activation(SameShapeLayer):
    """A standalone activation whose derivative can be computed from its output."""

    activation: str = "identity"

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        activate(ctx.engine, self.activation, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Copy `grad_output` to the input's gradient.

        The caller has already multiplied `grad_output` by the activation's derivative.
        """
        affine(ctx.engine, grad_output, only_grad(grad_inputs).out)


@dataclass(frozen=True)
class Gelu(SameShapeLayer):
    """The exact (erf) Gaussian error linear unit (Hendrycks and Gimpel 2016)."""

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        gelu(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        gelu_gradient(ctx.engine, grad_output, ctx.inputs[0], only_grad(grad_inputs).out)


@dataclass(frozen=True)
class Nonlinear(SameShapeLayer):
    """An activation that has parameters, or whose derivative needs its input."""

    function: Nonlinearity

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the activation."""
        nonlinearity(ctx.engine, self.function, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        grad = only_grad(grad_inputs)
        nonlinearity_gradient(ctx.engine, self.function, grad_output, ctx.inputs[0], grad.out)


@dataclass(frozen=True)
class Softmax(SameShapeLayer):
    """The softmax over the last axis."""

    needs_output = True

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the softmax."""
        softmax(ctx.engine, *(as_matrix(one, self.shape[-1]) for one in (ctx.inputs[0], ctx.out)))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        arrays = (grad_output, ctx.out, only_grad(grad_inputs).out)
        softmax_gradient(ctx.engine, *(as_matrix(one, self.shape[-1]) for one in arrays))


@dataclass(frozen=True)
class Prelu(SameShapeLayer):
    """A ReLU with learned slopes below zero (He et al. 2015).

    Attributes:
        slopes: The shape of the slopes. It is the input's shape, with size 1 on each axis along which
            the slopes are shared.
    """

    slopes: Shape

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameter `weight`, which holds the slopes."""
        return (Weight("weight", self.slopes, fill=0.25),)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace, which holds two arrays as large as the input."""
        return 2 * rows * math.prod(self.shape)

    def _buffers(self, ctx: LayerContext) -> tuple[Array, Array]:
        """Enqueue a broadcast of the slopes to the input's shape.

        Returns:
            The broadcast slopes and an unused scratch array, both [rows, size].
        """
        rows = ctx.out.shape[0]
        size = math.prod(self.shape)
        slopes, free = (ctx.scratch.view(offset, (rows, size)) for offset in (0, rows * size))
        view = broadcast_view(self.slopes, self.shape).batched(rows, 0)
        gather(ctx.engine, ctx.weights[0], view, slopes)
        return slopes, free

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue `relu(x) + slopes * (x - relu(x))`."""
        engine = ctx.engine
        (x,) = ctx.inputs
        slopes, below = self._buffers(ctx)
        nonlinearity(engine, _RELU, x, ctx.out)
        difference(engine, x, ctx.out, below)
        combine(engine, "multiply", (slopes, below), below)
        affine(engine, below, ctx.out, accumulate=True)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the input and the slopes."""
        engine = ctx.engine
        (x,) = ctx.inputs
        slopes, below = self._buffers(ctx)
        nonlinearity_gradient(engine, _RELU, grad_output, x, below)
        grad_input = grad_inputs[0]
        if grad_input is not None:
            affine(engine, below, grad_input.out)
        difference(engine, grad_output, below, below)  # the gradient where x <= 0
        if grad_input is not None:
            combine(engine, "multiply", (slopes, below), slopes)
            affine(engine, slopes, grad_input.out, accumulate=True)
        if ctx.grad_weights is not None:
            combine(engine, "multiply", (x, below), below)
            sums = slopes.view(0, slopes.shape[1:])
            column_sum(engine, below, sums)
            scatter(engine, sums, broadcast_view(self.slopes, self.shape), ctx.grad_weights[0])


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
        affine(ctx.engine, grad_output, only_grad(grad_inputs).out, scale=self.scale)


@dataclass(frozen=True)
class Dropout(SameShapeLayer):
    """Dropout (Srivastava et al. 2014), active only in training.

    An example's mask depends on the seed, the epoch and the example's position in the epoch, but not on
    the worker. The backward pass draws the same mask again instead of storing it. See
    `paramserver_kernels.ops.random` for an example.

    Attributes:
        rate: The probability of dropping an element.
        noise_shape: The shape of one example's mask, with size 1 on each axis along which the mask is
            shared. None gives every element its own random number.
    """

    rate: float
    noise_shape: Shape | None = None
    is_stochastic = True

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace, which is needed only if axes share the mask.

        The workspace holds the mask both in `noise_shape` and broadcast to the input's shape.
        """
        if self.noise_shape is None or not training:
            return 0
        return rows * (math.prod(self.noise_shape) + math.prod(self.shape))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue dropout in training mode, and a copy otherwise."""
        self._mask(ctx, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Apply the forward pass's mask to the gradient."""
        self._mask(ctx, grad_output, only_grad(grad_inputs).out)

    def _mask(self, ctx: LayerContext, x: Array, out: Array) -> None:
        engine = ctx.engine
        rate = self.rate
        noise = self.noise_shape
        if not ctx.training:
            affine(engine, x, out)
        elif noise is None:
            dropout(engine, x, out, ctx.rng_state, rate=rate, stream_id=ctx.stream_id)
        else:
            rows = x.shape[0]
            size = math.prod(noise)
            mask = ctx.scratch.view(x.size, (rows, size))
            whole = ctx.scratch.view(0, x.shape)
            fill(engine, mask, 1.0)
            dropout(engine, mask, mask, ctx.rng_state, rate=rate, stream_id=ctx.stream_id)
            gather(engine, mask, broadcast_view(noise, self.shape).batched(rows, size), whole)
            combine(engine, "multiply", (x, whole), out)

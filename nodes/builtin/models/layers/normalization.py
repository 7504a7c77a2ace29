"""Batch normalization and layer normalization."""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    InputGrads,
    LayerContext,
    SameShapeLayer,
    Weight,
    as_matrix,
    only_grad,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops.batch_norm import (
    batch_norm,
    batch_norm_gradient,
    batch_norm_inference,
    running_stats_update,
)
from paramserver_kernels.ops.layer_norm import layer_norm, layer_norm_gradient
from paramserver_kernels.ops.vectors import affine, fill


@dataclass(frozen=True)
class BatchNorm(SameShapeLayer):
    """Batch normalization (Ioffe and Szegedy 2015) of features [F], or per channel of [C, H, W].

    The running mean and variance are model state. Each step moves them toward the minibatch's
    statistics by the fraction `1 - decay`, but the first step replaces their initial values. In BSP,
    the statistics are computed separately for each microbatch.

    Attributes:
        decay: The weight of the old running statistics, as Keras's `momentum`.
        epsilon: Added to the variance for numerical stability.
    """

    decay: float
    epsilon: float
    uses_batch_statistics = True

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameters `weight` (the gain) and `bias`, and the state tensor `running`.

        `running` [2, channels] holds the running mean and variance.
        """
        channels = self.shape[0]
        return (
            Weight("weight", (channels,), fill=1.0),
            Weight("bias", (channels,)),
            Weight("running", (2, channels), fill=(0.0, 1.0), state=True),
        )

    @property
    def _is_spatial(self) -> bool:
        return math.prod(self.shape[1:]) > 1

    def saved_size(self, rows: int) -> int:
        """Return the size of the saved per-channel statistics."""
        return 2 * self.shape[0]

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace, which only training needs.

        It holds two sums per example and channel of an image. A frozen layer uses it for three
        constants per channel instead.
        """
        if not training:
            return 0
        sums = 2 * rows if self._is_spatial else 0
        return max(sums, 3) * self.shape[0]

    def _buffers(self, ctx: LayerContext) -> tuple[Array, Array]:
        """Return the buffers for the minibatch statistics and for the partial sums."""
        rows = ctx.out.shape[0]
        channels = self.shape[0]
        sums = ctx.scratch.view(0, (2, rows, channels) if self._is_spatial else (0,))
        return ctx.saved.view(0, (2, channels)), sums

    def forward(self, ctx: LayerContext) -> None:
        """Normalize with the minibatch statistics in training, else with the running statistics."""
        gain, bias, running = ctx.weights
        (x,) = ctx.inputs
        engine = ctx.engine
        out = ctx.out
        epsilon = self.epsilon
        if ctx.training:
            batch_norm(engine, x, gain, bias, out, *self._buffers(ctx), epsilon=epsilon)
        else:
            moments = ctx.saved.view(0, running.shape)
            batch_norm_inference(engine, x, gain, bias, running, out, moments, epsilon=epsilon)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the gain, the bias and the input.

        The running statistics have no gradient. Their place in `ctx.grad_weights` receives the amount
        to subtract from them instead.
        """
        engine = ctx.engine
        (x,) = ctx.inputs
        gain, _, running = ctx.weights
        if ctx.grad_weights is None:
            self._backward_frozen(ctx, grad_output, only_grad(grad_inputs).out)
            return
        moments, sums = self._buffers(ctx)
        out = grad_inputs[0].out if grad_inputs[0] is not None else grad_output
        grad_gain, grad_bias, running_delta = ctx.grad_weights
        batch_norm_gradient(engine, grad_output, x, gain, moments, sums, out, grad_gain, grad_bias)
        if x.size == self.shape[0]:  # the variance of one value per channel is undefined
            fill(engine, running_delta, 0.0)
            return
        arrays = (running, moments, running_delta)
        momentum = 1 - self.decay
        running_stats_update(engine, *arrays, x.shape, momentum=momentum, epsilon=self.epsilon)

    def _backward_frozen(self, ctx: LayerContext, grad_output: Array, grad_input: Array) -> None:
        """Enqueue the input gradient of a frozen layer, which is `grad_output * gain / std`.

        This reuses the inference kernel, with the running variance but a mean and a bias of zero.
        """
        engine = ctx.engine
        gain, _, running = ctx.weights
        channels = self.shape[0]
        zeros = ctx.scratch.view(0, (channels,))
        centered = ctx.scratch.view(channels, (2, channels))
        fill(engine, ctx.scratch.view(0, (2 * channels,)), 0.0)
        affine(engine, running.view(channels, (channels,)), centered.view(channels, (channels,)))
        moments = ctx.saved.view(0, running.shape)
        arrays = grad_output, gain, zeros, centered, grad_input, moments
        batch_norm_inference(engine, *arrays, epsilon=self.epsilon)


@dataclass(frozen=True)
class LayerNorm(SameShapeLayer):
    """Layer normalization (Ba et al. 2016) over the last axis.

    Attributes:
        epsilon: Added to the variance for numerical stability.
    """

    epsilon: float

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameters `weight` (the gain) and `bias`, each with one element per feature."""
        return Weight("weight", self.shape[-1:], fill=1.0), Weight("bias", self.shape[-1:])

    def saved_size(self, rows: int) -> int:
        """Return the size of the saved statistics: two per normalized vector."""
        return 2 * rows * math.prod(self.shape[:-1])

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace that receives a frozen layer's unused weight gradients."""
        return 2 * self.shape[-1] if training else 0

    def _moments(self, ctx: LayerContext) -> Array:
        return ctx.saved.view(0, (2, ctx.out.size // self.shape[-1]))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the normalization."""
        width = self.shape[-1]
        gain, bias = ctx.weights
        x = as_matrix(ctx.inputs[0], width)
        out = as_matrix(ctx.out, width)
        layer_norm(ctx.engine, x, gain, bias, out, self._moments(ctx), epsilon=self.epsilon)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the gain, the bias and the input."""
        width = self.shape[-1]
        grads = ctx.grad_weights or [ctx.scratch.view(offset, (width,)) for offset in (0, width)]
        x = as_matrix(ctx.inputs[0], width)
        dy = as_matrix(grad_output, width)
        out = as_matrix(grad_inputs[0].out, width) if grad_inputs[0] is not None else dy
        moments = self._moments(ctx)
        layer_norm_gradient(ctx.engine, dy, x, ctx.weights[0], moments, out, grads[0], grads[1])

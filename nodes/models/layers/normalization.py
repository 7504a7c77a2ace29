"""Layers that normalize: over a minibatch, or over the features of each example or step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, Weight, as_matrix
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.batch_norm import (
    batch_norm,
    batch_norm_gradient,
    batch_norm_inference,
    running_stats_update,
)
from paramserver_kernels.ops.layer_norm import layer_norm, layer_norm_gradient
from paramserver_kernels.ops.vectors import fill


@dataclass(frozen=True)
class BatchNorm(Layer):
    """Batch normalization of features [F] or of the channels of planes [C,H,W].

    The running mean and variance are state of the model. They move by ``1 - decay`` towards those of
    each minibatch, in bsp towards those of each of its parts.
    """

    shape: Shape
    decay: float
    epsilon: float

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Gain, bias and the running mean and variance."""
        channels = self.shape[0]
        return (
            Weight("weight", (channels,), fill=1.0),
            Weight("bias", (channels,)),
            Weight("running", (2, channels), fill=(0.0, 1.0), state=True),
        )

    @property
    def _planes(self) -> bool:
        return math.prod(self.shape[1:]) > 1

    def saved_size(self, rows: int) -> int:
        """Keep the moments."""
        return 2 * self.shape[0]

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Hold the sums over planes."""
        return 2 * rows * self.shape[0] if training and self._planes else 0

    def _arrays(self, ctx: LayerContext) -> tuple[Array, Array]:
        """Return the arrays of moments and of sums."""
        rows, channels = ctx.out.shape[0], self.shape[0]
        sums = ctx.scratch.view(0, (2, rows, channels) if self._planes else (0,))
        return ctx.saved.view(0, (2, channels)), sums

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the normalization, by the running moments unless it trains."""
        (gain, bias, running), (x,) = ctx.weights, ctx.inputs
        engine, out, epsilon = ctx.engine, ctx.out, self.epsilon
        if ctx.training:
            batch_norm(engine, x, gain, bias, out, *self._arrays(ctx), epsilon=epsilon)
        else:
            moments = ctx.saved.view(0, running.shape)
            batch_norm_inference(engine, x, gain, bias, running, out, moments, epsilon=epsilon)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradients, and what the running moments move by."""
        engine, (x,), (gain, _, running) = ctx.engine, ctx.inputs, ctx.weights
        assert grad_weights is not None, "frozen normalization is `Affine`"
        moments, sums = self._arrays(ctx)
        out = grad_inputs[0].out if grad_inputs[0] is not None else grad_output
        by_gain, by_bias, moved = grad_weights
        batch_norm_gradient(engine, grad_output, x, gain, moments, sums, out, by_gain, by_bias)
        if x.size == self.shape[0]:  # one number a channel has no variance
            fill(engine, moved, 0.0)
            return
        share = 1 - self.decay
        running_stats_update(
            engine, running, moments, moved, x.shape, momentum=share, epsilon=self.epsilon
        )


@dataclass(frozen=True)
class LayerNorm(Layer):
    """Layer normalization over an example's features, or over those of each step of a sequence."""

    shape: Shape
    epsilon: float

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Gain and bias."""
        return Weight("weight", self.shape[-1:], fill=1.0), Weight("bias", self.shape[-1:])

    def saved_size(self, rows: int) -> int:
        """Keep the moments."""
        return 2 * rows * math.prod(self.shape[:-1])

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Hold the gradients of frozen weights."""
        return 2 * self.shape[-1] if training else 0

    def _moments(self, ctx: LayerContext) -> Array:
        return ctx.saved.view(0, (2, ctx.out.size // self.shape[-1]))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the normalization."""
        width, (gain, bias) = self.shape[-1], ctx.weights
        x, out = as_matrix(ctx.inputs[0], width), as_matrix(ctx.out, width)
        layer_norm(ctx.engine, x, gain, bias, out, self._moments(ctx), epsilon=self.epsilon)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue its gradients."""
        width = self.shape[-1]
        if grad_weights is None:
            grad_weights = [ctx.scratch.view(at, (width,)) for at in (0, width)]
        x, by = as_matrix(ctx.inputs[0], width), as_matrix(grad_output, width)
        out = as_matrix(grad_inputs[0].out, width) if grad_inputs[0] is not None else by
        moments = self._moments(ctx)
        layer_norm_gradient(
            ctx.engine, by, x, ctx.weights[0], moments, out, grad_weights[0], grad_weights[1]
        )

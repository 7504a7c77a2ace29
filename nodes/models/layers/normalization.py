"""Layers that normalize: over a minibatch, or over the features of each example or step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit, Weight, folded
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

    def kept(self, rows: int) -> int:
        """Keep the moments."""
        return 2 * self.shape[0]

    def scratch(self, rows: int, *, training: bool) -> int:
        """Hold the sums over planes."""
        return 2 * rows * self.shape[0] if training and self._planes else 0

    def _arrays(self, visit: Visit) -> tuple[Array, Array]:
        """Return the arrays of moments and of sums."""
        rows, channels = visit.out.shape[0], self.shape[0]
        sums = visit.scratch.view(0, (2, rows, channels) if self._planes else (0,))
        return visit.kept.view(0, (2, channels)), sums

    def forward(self, visit: Visit) -> None:
        """Enqueue the normalization, by the running moments unless it trains."""
        (gain, bias, running), (x,) = visit.weights, visit.inputs
        engine, out, epsilon = visit.engine, visit.out, self.epsilon
        if visit.training:
            batch_norm(engine, x, gain, bias, out, *self._arrays(visit), epsilon=epsilon)
        else:
            moments = visit.kept.view(0, running.shape)
            batch_norm_inference(engine, x, gain, bias, running, out, moments, epsilon=epsilon)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradients, and what the running moments move by."""
        engine, (x,), (gain, _, running) = visit.engine, visit.inputs, visit.weights
        assert gradients is not None, "frozen normalization is `Affine`"
        moments, sums = self._arrays(visit)
        out = below[0].out if below[0] is not None else delta
        by_gain, by_bias, moved = gradients
        batch_norm_gradient(engine, delta, x, gain, moments, sums, out, by_gain, by_bias)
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

    def kept(self, rows: int) -> int:
        """Keep the moments."""
        return 2 * rows * math.prod(self.shape[:-1])

    def scratch(self, rows: int, *, training: bool) -> int:
        """Hold the gradients of frozen weights."""
        return 2 * self.shape[-1] if training else 0

    def _moments(self, visit: Visit) -> Array:
        return visit.kept.view(0, (2, visit.out.size // self.shape[-1]))

    def forward(self, visit: Visit) -> None:
        """Enqueue the normalization."""
        width, (gain, bias) = self.shape[-1], visit.weights
        x, out = folded(visit.inputs[0], width), folded(visit.out, width)
        layer_norm(visit.engine, x, gain, bias, out, self._moments(visit), epsilon=self.epsilon)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue its gradients."""
        width = self.shape[-1]
        if gradients is None:
            gradients = [visit.scratch.view(at, (width,)) for at in (0, width)]
        x, by = folded(visit.inputs[0], width), folded(delta, width)
        out = folded(below[0].out, width) if below[0] is not None else by
        moments = self._moments(visit)
        layer_norm_gradient(
            visit.engine, by, x, visit.weights[0], moments, out, gradients[0], gradients[1]
        )

"""Layers that pool planes: the largest or the mean element of each window."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.engine.window import Window
from paramserver_kernels.ops.pooling import Pooling, pool, pool_gradient


@dataclass(frozen=True)
class Pool2d(Layer):
    """The largest or the mean element of each window over planes [C,H,W]."""

    kind: Pooling
    inputs: Shape
    window: Window
    fuses_activation_grad = True

    @property
    def outputs(self) -> Shape:
        """One example's planes."""
        channels, height, width = self.inputs
        return (channels, *self.window.output_size((height, width)))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the pooling."""
        pool(ctx.engine, self.kind, ctx.inputs[0], ctx.out, self.window)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := grad_inputs[0]) is not None:
            x, name = ctx.inputs[0], to.activation
            pool_gradient(
                ctx.engine, self.kind, grad_output, x, to.out, self.window, derivative=name
            )

"""The pooling layer."""

from __future__ import annotations

from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    Shape,
    only_grad,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.window import Pair, SlidingWindow
from paramserver_kernels.ops.pooling import Pooling, pool, pool_gradient


@dataclass(frozen=True)
class Pool2d(BaseLayer):
    """Max or average pooling over inputs [C, H, W].

    `extra` is further padding at the bottom and on the right.
    """

    kind: Pooling
    inputs: Shape
    window: SlidingWindow
    extra: Pair = (0, 0)
    fuses_activation_grad = True

    @property
    def outputs(self) -> Shape:
        """The output shape, [C, out_height, out_width]."""
        channels, height, width = self.inputs
        return (channels, *self.window.output_size((height + self.extra[0], width + self.extra[1])))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the pooling."""
        pool(ctx.engine, self.kind, ctx.inputs[0], ctx.out, self.window, extra=self.extra)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        out, name = only_grad(grad_inputs)
        operands = grad_output, ctx.inputs[0], out, self.window
        pool_gradient(ctx.engine, self.kind, *operands, extra=self.extra, derivative=name)

"""The convolution layers."""

from __future__ import annotations

from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    Shape,
    Weight,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.ops.grouped_convolution import (
    grouped_convolve,
    grouped_convolve_backward_data,
    grouped_convolve_backward_filter,
)
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.strided import View, scatter


@dataclass(frozen=True)
class _Convolution(BaseLayer):
    """The shapes and weights of a 2-D convolution.

    Attributes:
        inputs: One example's shape, [C, H, W].
        filters: The number of output channels.
        window: The kernel size, stride, padding and dilation.
    """

    inputs: Shape
    filters: int
    window: SlidingWindow
    groups = 1

    @property
    def outputs(self) -> Shape:
        """The output shape, [filters, out_height, out_width]."""
        _, height, width = self.inputs
        return (self.filters, *self.window.output_size((height, width)))

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The parameters `weight` [filters, C / groups, *kernel_size] and `bias` [filters]."""
        channels = self.inputs[0] // self.groups
        taps = self.window.taps
        fans = channels * taps, self.filters // self.groups * taps
        weight = Weight("weight", (self.filters, channels, *self.window.size), fans=fans)
        return weight, Weight("bias", (self.filters,))

    @property
    def multiply_adds(self) -> int:
        """One multiply-add for each weight and output pixel."""
        _, height, width = self.outputs
        return self.weights[0].size * height * width


@dataclass(frozen=True)
class Conv2d(_Convolution):
    """A 2-D convolution over inputs [C, H, W], with a fused bias and activation.

    Attributes:
        activation: The activation applied to the output.
    """

    activation: str = "identity"
    fuses_activation_grad = True

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the convolution with bias and activation."""
        weight, bias = ctx.weights
        epilogue = Epilogue(bias, self.activation)
        ctx.engine.convolve(ctx.inputs[0], weight, ctx.out, self.window, epilogue)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the filters, the bias and the input."""
        engine = ctx.engine
        (x,) = ctx.inputs
        if ctx.grad_weights is not None:
            weight, bias = ctx.grad_weights
            engine.convolve_backward_filter(x, grad_output, weight, self.window, grad_bias=bias)
        grad_input = grad_inputs[0]
        if grad_input is not None:
            epilogue = Epilogue(derivative=(grad_input.activation, x))
            weight = ctx.weights[0]
            out = grad_input.out
            engine.convolve_backward_data(grad_output, weight, out, self.window, epilogue)


@dataclass(frozen=True)
class GroupedConv2d(_Convolution):
    """A 2-D convolution whose channels and filters are split into independent groups.

    With one input channel per group, it is a depthwise convolution.

    Attributes:
        groups: The number of groups, which divides C and `filters`.
    """

    groups: int

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the workspace that holds each example's share of the bias gradient."""
        return rows * self.filters if training else 0

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the convolution with its bias."""
        weight, bias = ctx.weights
        grouped_convolve(ctx.engine, ctx.inputs[0], weight, bias, ctx.out, self.window)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the filters, the bias and the input."""
        engine = ctx.engine
        (x,) = ctx.inputs
        window = self.window
        if ctx.grad_weights is not None:
            weight, bias = ctx.grad_weights
            grouped_convolve_backward_filter(engine, x, grad_output, weight, window)
            sums = ctx.scratch.view(0, (x.shape[0], self.filters))
            scatter(engine, grad_output, View((sums.size, *self.outputs[1:]), (1, 0, 0)), sums)
            column_sum(engine, sums, bias)
        grad = grad_inputs[0]
        if grad is not None:
            grouped_convolve_backward_data(engine, grad_output, ctx.weights[0], grad.out, window)

"""Layers that convolve planes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, Weight
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.engine.window import Window


@dataclass(frozen=True)
class Conv2d(Layer):
    """A convolution of planes [C,H,W] with ``weight[filters, C, *window]`` and ``bias[filters]``."""

    inputs: Shape
    filters: int
    window: Window
    activation: str = "identity"
    fuses_activation_grad = True

    @property
    def outputs(self) -> Shape:
        """One example's planes."""
        _, height, width = self.inputs
        return (self.filters, *self.window.output_size((height, width)))

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Weight and bias."""
        taps = self.window.taps
        fans = self.inputs[0] * taps, self.filters * taps
        weight = Weight("weight", (self.filters, self.inputs[0], *self.window.size), fans=fans)
        return weight, Weight("bias", (self.filters,))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the convolution with bias and activation."""
        weight, bias = ctx.weights
        epilogue = Epilogue(bias, self.activation)
        ctx.engine.convolve(ctx.inputs[0], weight, ctx.out, self.window, epilogue)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the convolutions that are its gradients."""
        engine, (x,) = ctx.engine, ctx.inputs
        if grad_weights is not None:
            weight, bias = grad_weights
            engine.convolve_backward_filter(x, grad_output, weight, self.window, grad_bias=bias)
        if (to := grad_inputs[0]) is not None:
            epilogue = Epilogue(derivative=(to.activation, x))
            engine.convolve_backward_data(
                grad_output, ctx.weights[0], to.out, self.window, epilogue
            )

"""Layers that convolve planes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit, Weight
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
    fuses = True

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

    def forward(self, visit: Visit) -> None:
        """Enqueue the convolution with bias and activation."""
        weight, bias = visit.weights
        epilogue = Epilogue(bias, self.activation)
        visit.engine.convolve(visit.inputs[0], weight, visit.out, self.window, epilogue)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the convolutions that are its gradients."""
        engine, (x,) = visit.engine, visit.inputs
        if gradients is not None:
            weight, bias = gradients
            engine.convolve_backward_filter(x, delta, weight, self.window, grad_bias=bias)
        if (to := below[0]) is not None:
            epilogue = Epilogue(derivative=(to.activation, x))
            engine.convolve_backward_data(delta, visit.weights[0], to.out, self.window, epilogue)

"""Layers that only move elements: permuting and flipping axes, repeating and padding."""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    Shape,
    only_grad,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops.strided import View, contiguous_strides, gather, scatter
from paramserver_kernels.ops.vectors import fill


@dataclass(frozen=True)
class _Gather(BaseLayer):
    """A layer that copies a strided view of its input to its output.

    The view must select every input element at least once, so that the backward pass writes the whole
    input gradient.
    """

    inputs: Shape

    @property
    @abstractmethod
    def view(self) -> View:
        """The strided view of one example's input that forms its output."""

    def _view(self, ctx: LayerContext) -> View:
        return self.view.batched(ctx.out.shape[0], math.prod(self.inputs))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue a copy of the input's view to the output."""
        gather(ctx.engine, ctx.inputs[0], self._view(ctx), ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the input gradient, by scattering `grad_output` back through the view."""
        scatter(ctx.engine, grad_output, self._view(ctx), only_grad(grad_inputs).out)


@dataclass(frozen=True)
class Permute(_Gather):
    """Reorders the axes: output axis i is input axis `axes[i]`."""

    axes: tuple[int, ...]

    @property
    def outputs(self) -> Shape:
        """The permuted shape."""
        return tuple(self.inputs[axis] for axis in self.axes)

    @property
    def view(self) -> View:
        """A view of the input whose strides are permuted by `axes`."""
        strides = contiguous_strides(self.inputs)
        return View(self.outputs, tuple(strides[axis] for axis in self.axes))


@dataclass(frozen=True)
class Reverse(_Gather):
    """Reverses the order of the elements along `axis`."""

    axis: int

    @property
    def outputs(self) -> Shape:
        """The output shape, which is the same as the input shape."""
        return self.inputs

    @property
    def view(self) -> View:
        """A view of the input that runs backward along `axis`, by means of a negative stride."""
        strides = list(contiguous_strides(self.inputs))
        offset = (self.inputs[self.axis] - 1) * strides[self.axis]
        strides[self.axis] *= -1
        return View(self.inputs, tuple(strides), offset)


@dataclass(frozen=True)
class Repeat(_Gather):
    """Repeats each element `factors[i]` times along axis i: nearest-neighbor upsampling."""

    factors: tuple[int, ...]

    @property
    def outputs(self) -> Shape:
        """The output shape, in which each axis of the input is multiplied by its factor."""
        return tuple(size * factor for size, factor in zip(self.inputs, self.factors, strict=True))

    @property
    def view(self) -> View:
        """A view of the input in which each axis is followed by a repeating axis of stride 0."""
        shape = (size for pair in zip(self.inputs, self.factors, strict=True) for size in pair)
        strides = (step for stride in contiguous_strides(self.inputs) for step in (stride, 0))
        return View(tuple(shape), tuple(strides))


@dataclass(frozen=True)
class Pad(BaseLayer):
    """Pads the input with zeros. `widths` holds the padding (before, after) for each axis."""

    inputs: Shape
    widths: tuple[tuple[int, int], ...]

    @property
    def outputs(self) -> Shape:
        """The padded shape."""
        return tuple(size + sum(pair) for size, pair in zip(self.inputs, self.widths, strict=True))

    def _interior(self, ctx: LayerContext) -> View:
        strides = contiguous_strides(self.outputs)
        offset = sum(pair[0] * stride for pair, stride in zip(self.widths, strides, strict=True))
        return View(self.inputs, strides, offset).batched(ctx.out.shape[0], math.prod(self.outputs))

    def forward(self, ctx: LayerContext) -> None:
        """Fill the output with zeros, and copy the input into its interior."""
        fill(ctx.engine, ctx.out, 0.0)
        scatter(ctx.engine, ctx.inputs[0], self._interior(ctx), ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the input gradient, which is `grad_output` without the padding."""
        gather(ctx.engine, grad_output, self._interior(ctx), only_grad(grad_inputs).out)


def broadcast_view(source: Shape, target: Shape) -> View:
    """Return a view that broadcasts an array of shape `source` to the shape `target`."""
    strides = zip(source, contiguous_strides(source), strict=True)
    return View(target, tuple(stride if size > 1 else 0 for size, stride in strides))

"""Layers without weights that merge several inputs, or slice, transpose or normalize one input."""

from __future__ import annotations

import math
from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    SameShapeLayer,
    Shape,
    as_matrix,
    only_grad,
)
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops.merge import (
    Combination,
    combine,
    combine_gradient,
    copy_columns,
    distance,
    distance_gradient,
    l2_normalize,
    l2_normalize_gradient,
    transpose,
)
from paramserver_kernels.ops.vectors import fill


@dataclass(frozen=True)
class ElementwiseMerge(SameShapeLayer):
    """The elementwise sum, product, mean or maximum of inputs with the same shape."""

    kind: Combination

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the elementwise operation."""
        combine(ctx.engine, self.kind, ctx.inputs, ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to each input."""
        for index, grad_input in enumerate(grad_inputs):
            if grad_input is not None:
                combine_gradient(
                    ctx.engine, self.kind, grad_output, ctx.inputs, index, grad_input.out
                )


@dataclass(frozen=True)
class Concatenate(BaseLayer):
    """Concatenates inputs along `axis`; all other dimensions must match."""

    inputs: tuple[Shape, ...]
    axis: int

    @property
    def outputs(self) -> Shape:
        """The shape of one example's output."""
        before = self.inputs[0][: self.axis]
        after = self.inputs[0][self.axis + 1 :]
        return (*before, sum(shape[self.axis] for shape in self.inputs), *after)

    def _column_ranges(self) -> list[tuple[int, int]]:
        """Return the first column and the width of each input in the output's matrix view."""
        widths = [math.prod(shape[self.axis :]) for shape in self.inputs]
        return [(sum(widths[:index]), width) for index, width in enumerate(widths)]

    def _as_matrix(self, array: Array) -> Array:
        return as_matrix(array, math.prod(self.outputs[self.axis :]))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue a copy of each input."""
        out = self._as_matrix(ctx.out)
        for x, (first, width) in zip(ctx.inputs, self._column_ranges(), strict=True):
            copy_columns(ctx.engine, as_matrix(x, width), out, first)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Split `grad_output` into the gradient of each input."""
        dy = self._as_matrix(grad_output)
        for grad_input, (first, width) in zip(grad_inputs, self._column_ranges(), strict=True):
            if grad_input is not None:
                copy_columns(ctx.engine, dy, as_matrix(grad_input.out, width), first)


@dataclass(frozen=True)
class SliceLayer(BaseLayer):
    """Selects the indices `[start, stop)` along `axis`."""

    inputs: Shape
    axis: int
    start: int
    stop: int

    @property
    def outputs(self) -> Shape:
        """The shape of one example's output."""
        return (*self.inputs[: self.axis], self.stop - self.start, *self.inputs[self.axis + 1 :])

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue a copy of the slice."""
        self._copy(ctx, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input, which is zero outside the slice."""
        grad_input = only_grad(grad_inputs)
        fill(ctx.engine, grad_input.out, 0.0)
        self._copy(ctx, grad_output, grad_input.out)

    def _copy(self, ctx: LayerContext, source: Array, out: Array) -> None:
        inner = math.prod(self.inputs[self.axis + 1 :])
        rows = ctx.out.shape[0] * math.prod(self.inputs[: self.axis])
        offset = self.start * inner
        views = (source, out)
        source, out = (array.view(0, (rows, array.size // rows)) for array in views)
        copy_columns(ctx.engine, source, out, offset)


@dataclass(frozen=True)
class Transpose(BaseLayer):
    """Swaps the two axes of each example, such as a sequence's time steps and features."""

    inputs: Shape

    @property
    def outputs(self) -> Shape:
        """The shape of one example's output."""
        return self.inputs[1], self.inputs[0]

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the transposition."""
        transpose(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the transposition of the gradient."""
        transpose(ctx.engine, grad_output, only_grad(grad_inputs).out)


@dataclass(frozen=True)
class UnitNorm(SameShapeLayer):
    """Scales each example to unit L2 norm. An all-zero example stays zero."""

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the L2 normalization."""
        size = math.prod(self.shape)
        l2_normalize(ctx.engine, as_matrix(ctx.inputs[0], size), as_matrix(ctx.out, size))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the input."""
        arrays = (grad_output, ctx.inputs[0], only_grad(grad_inputs).out)
        dy, x, out = (as_matrix(array, math.prod(self.shape)) for array in arrays)
        l2_normalize_gradient(ctx.engine, dy, x, out)


@dataclass(frozen=True)
class Distance(BaseLayer):
    """The Euclidean distance between two inputs with the same shape."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The output shape, [1]."""
        return (1,)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the computation of each example's distance between the two inputs."""
        a, b = (as_matrix(x, math.prod(self.shape)) for x in ctx.inputs)
        distance(ctx.engine, a, b, ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to each input."""
        size = math.prod(self.shape)
        pair = [as_matrix(x, size) for x in ctx.inputs]
        for grad_input, a, b in zip(grad_inputs, pair, reversed(pair), strict=True):
            if grad_input is not None:
                distance_gradient(ctx.engine, grad_output, a, b, as_matrix(grad_input.out, size))

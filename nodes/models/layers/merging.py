"""Layers that join several inputs, or take a part of one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, as_matrix
from paramserver_kernels.engine.interface import Array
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
class ElementwiseMerge(Layer):
    """The sum, product, mean or maximum of inputs of one shape, element by element."""

    kind: Combination
    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The inputs' own shape."""
        return self.shape

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the combination."""
        combine(ctx.engine, self.kind, ctx.inputs, ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by each input."""
        for index, to in enumerate(grad_inputs):
            if to is not None:
                combine_gradient(ctx.engine, self.kind, grad_output, ctx.inputs, index, to.out)


@dataclass(frozen=True)
class Concatenate(Layer):
    """Inputs side by side along an axis, on which they may differ."""

    inputs: tuple[Shape, ...]
    axis: int

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        before, after = self.inputs[0][: self.axis], self.inputs[0][self.axis + 1 :]
        return (*before, sum(shape[self.axis] for shape in self.inputs), *after)

    def _places(self) -> list[tuple[int, int]]:
        """Return the first column and the columns of each input in a row of the output."""
        widths = [math.prod(shape[self.axis :]) for shape in self.inputs]
        return [(sum(widths[:index]), width) for index, width in enumerate(widths)]

    def _whole(self, array: Array) -> Array:
        return as_matrix(array, math.prod(self.outputs[self.axis :]))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue a copy of each input."""
        out = self._whole(ctx.out)
        for x, (first, width) in zip(ctx.inputs, self._places(), strict=True):
            copy_columns(ctx.engine, as_matrix(x, width), out, first)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue a copy of each input's part of the gradient."""
        by = self._whole(grad_output)
        for to, (first, width) in zip(grad_inputs, self._places(), strict=True):
            if to is not None:
                copy_columns(ctx.engine, by, as_matrix(to.out, width), first)


@dataclass(frozen=True)
class Slice(Layer):
    """The indices ``[start, stop)`` of an axis."""

    inputs: Shape
    axis: int
    start: int
    stop: int

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (*self.inputs[: self.axis], self.stop - self.start, *self.inputs[self.axis + 1 :])

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the copy."""
        self._copy(ctx, ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by its input: zero outside of the part."""
        if (to := grad_inputs[0]) is not None:
            fill(ctx.engine, to.out, 0.0)
            self._copy(ctx, grad_output, to.out)

    def _copy(self, ctx: LayerContext, source: Array, out: Array) -> None:
        inner = math.prod(self.inputs[self.axis + 1 :])
        rows = ctx.out.shape[0] * math.prod(self.inputs[: self.axis])
        at, views = self.start * inner, (source, out)
        source, out = (one.view(0, (rows, one.size // rows)) for one in views)
        copy_columns(ctx.engine, source, out, at)


@dataclass(frozen=True)
class Transpose(Layer):
    """A matrix with rows and columns exchanged, as steps and features of a sequence."""

    inputs: Shape

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return self.inputs[1], self.inputs[0]

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the exchange."""
        transpose(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the exchange of the gradient."""
        if (to := grad_inputs[0]) is not None:
            transpose(ctx.engine, grad_output, to.out)


@dataclass(frozen=True)
class UnitNorm(Layer):
    """An example's numbers divided by their L2 norm; zeros stay zeros."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the division."""
        size = math.prod(self.shape)
        l2_normalize(ctx.engine, as_matrix(ctx.inputs[0], size), as_matrix(ctx.out, size))

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := grad_inputs[0]) is not None:
            arrays = (grad_output, ctx.inputs[0], to.out)
            by, x, out = (as_matrix(array, math.prod(self.shape)) for array in arrays)
            l2_normalize_gradient(ctx.engine, by, x, out)


@dataclass(frozen=True)
class Distance(Layer):
    """The L2 distance of two inputs of one shape."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """One number."""
        return (1,)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the distance."""
        a, b = (as_matrix(x, math.prod(self.shape)) for x in ctx.inputs)
        distance(ctx.engine, a, b, ctx.out)

    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradient by each input."""
        size = math.prod(self.shape)
        pair = [as_matrix(x, size) for x in ctx.inputs]
        for to, a, b in zip(grad_inputs, pair, reversed(pair), strict=True):
            if to is not None:
                distance_gradient(ctx.engine, grad_output, a, b, as_matrix(to.out, size))

"""Layers that join several inputs, or take a part of one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit, folded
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
class Combined(Layer):
    """The sum, product, mean or maximum of inputs of one shape, element by element."""

    kind: Combination
    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The inputs' own shape."""
        return self.shape

    def forward(self, visit: Visit) -> None:
        """Enqueue the combination."""
        combine(visit.engine, self.kind, visit.inputs, visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by each input."""
        for index, to in enumerate(below):
            if to is not None:
                combine_gradient(visit.engine, self.kind, delta, visit.inputs, index, to.out)


@dataclass(frozen=True)
class Merged(Layer):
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
        return folded(array, math.prod(self.outputs[self.axis :]))

    def forward(self, visit: Visit) -> None:
        """Enqueue a copy of each input."""
        out = self._whole(visit.out)
        for x, (first, width) in zip(visit.inputs, self._places(), strict=True):
            copy_columns(visit.engine, folded(x, width), out, first)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue a copy of each input's part of the gradient."""
        by = self._whole(delta)
        for to, (first, width) in zip(below, self._places(), strict=True):
            if to is not None:
                copy_columns(visit.engine, by, folded(to.out, width), first)


@dataclass(frozen=True)
class Subset(Layer):
    """The indices ``[start, stop)`` of an axis."""

    inputs: Shape
    axis: int
    start: int
    stop: int

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (*self.inputs[: self.axis], self.stop - self.start, *self.inputs[self.axis + 1 :])

    def forward(self, visit: Visit) -> None:
        """Enqueue the copy."""
        self._copy(visit, visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by its input: zero outside of the part."""
        if (to := below[0]) is not None:
            fill(visit.engine, to.out, 0.0)
            self._copy(visit, delta, to.out)

    def _copy(self, visit: Visit, source: Array, out: Array) -> None:
        inner = math.prod(self.inputs[self.axis + 1 :])
        rows = visit.out.shape[0] * math.prod(self.inputs[: self.axis])
        at, views = self.start * inner, (source, out)
        source, out = (one.view(0, (rows, one.size // rows)) for one in views)
        copy_columns(visit.engine, source, out, at)


@dataclass(frozen=True)
class Transposed(Layer):
    """A matrix with rows and columns exchanged, as steps and features of a sequence."""

    inputs: Shape

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return self.inputs[1], self.inputs[0]

    def forward(self, visit: Visit) -> None:
        """Enqueue the exchange."""
        transpose(visit.engine, visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the exchange of the gradient."""
        if (to := below[0]) is not None:
            transpose(visit.engine, delta, to.out)


@dataclass(frozen=True)
class UnitNorm(Layer):
    """An example's numbers divided by their L2 norm; zeros stay zeros."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape

    def forward(self, visit: Visit) -> None:
        """Enqueue the division."""
        size = math.prod(self.shape)
        l2_normalize(visit.engine, folded(visit.inputs[0], size), folded(visit.out, size))

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := below[0]) is not None:
            arrays = (delta, visit.inputs[0], to.out)
            by, x, out = (folded(array, math.prod(self.shape)) for array in arrays)
            l2_normalize_gradient(visit.engine, by, x, out)


@dataclass(frozen=True)
class Distance(Layer):
    """The L2 distance of two inputs of one shape."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """One number."""
        return (1,)

    def forward(self, visit: Visit) -> None:
        """Enqueue the distance."""
        a, b = (folded(x, math.prod(self.shape)) for x in visit.inputs)
        distance(visit.engine, a, b, visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by each input."""
        size = math.prod(self.shape)
        pair = [folded(x, size) for x in visit.inputs]
        for to, a, b in zip(below, pair, reversed(pair), strict=True):
            if to is not None:
                distance_gradient(visit.engine, delta, a, b, folded(to.out, size))

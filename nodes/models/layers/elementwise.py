"""Layers that work on each element: activations, scaling, dropout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.activations import activate, gelu, gelu_gradient
from paramserver_kernels.ops.random import dropout
from paramserver_kernels.ops.vectors import affine


@dataclass(frozen=True)
class _Elementwise(Layer):
    """A layer whose output has the shape of its input."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The input's own shape."""
        return self.shape


@dataclass(frozen=True)
class Activation(_Elementwise):
    """An activation of its own, whose derivative follows from its output."""

    activation: str = "identity"

    def forward(self, visit: Visit) -> None:
        """Enqueue the activation."""
        activate(visit.engine, self.activation, visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Pass the gradient on, which was multiplied by the derivative before."""
        if (to := below[0]) is not None:
            affine(visit.engine, delta, to.out)


@dataclass(frozen=True)
class Gelu(_Elementwise):
    """The Gaussian error linear unit, in its exact form."""

    def forward(self, visit: Visit) -> None:
        """Enqueue the activation."""
        gelu(visit.engine, visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := below[0]) is not None:
            gelu_gradient(visit.engine, delta, visit.inputs[0], to.out)


@dataclass(frozen=True)
class Affine(_Elementwise):
    """``x * scale + shift`` with constants."""

    scale: float = 1.0
    shift: float = 0.0

    def forward(self, visit: Visit) -> None:
        """Enqueue the product and the sum."""
        affine(visit.engine, visit.inputs[0], visit.out, scale=self.scale, shift=self.shift)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := below[0]) is not None:
            affine(visit.engine, delta, to.out, scale=self.scale)


@dataclass(frozen=True)
class Dropout(_Elementwise):
    """Dropout, in training alone; an example's mask depends on its place in the epoch."""

    rate: float
    draws = True

    def forward(self, visit: Visit) -> None:
        """Enqueue the mask, or a copy."""
        self._mask(visit, visit.inputs[0], visit.out)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the same mask for the gradient."""
        if (to := below[0]) is not None:
            self._mask(visit, delta, to.out)

    def _mask(self, visit: Visit, x: Array, out: Array) -> None:
        if visit.training:
            engine, stream = visit.engine, visit.stream
            dropout(engine, x, out, stream, rate=self.rate, stream_id=visit.purpose)
        else:
            affine(visit.engine, x, out)

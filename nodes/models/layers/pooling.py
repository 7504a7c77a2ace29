"""Layers that pool planes: the largest or the mean element of each window."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.engine.window import Window
from paramserver_kernels.ops.pooling import Pooling, pool, pool_gradient


@dataclass(frozen=True)
class Pool2d(Layer):
    """The largest or the mean element of each window over planes [C,H,W]."""

    kind: Pooling
    inputs: Shape
    window: Window
    fuses = True

    @property
    def outputs(self) -> Shape:
        """One example's planes."""
        channels, height, width = self.inputs
        return (channels, *self.window.output_size((height, width)))

    def forward(self, visit: Visit) -> None:
        """Enqueue the pooling."""
        pool(visit.engine, self.kind, visit.inputs[0], visit.out, self.window)

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the gradient by its input."""
        if (to := below[0]) is not None:
            x, name = visit.inputs[0], to.activation
            pool_gradient(visit.engine, self.kind, delta, x, to.out, self.window, derivative=name)

"""Dense layers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from nodes.models.layers.interface import Below, Layer, Shape, Visit, Weight, folded
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.ops.max_norm import max_norm, max_norm_gradient


@dataclass(frozen=True)
class Dense(Layer):
    """A dense layer: ``activation(x @ weight[inputs, units] + bias[units])``.

    ``steps`` is the length of a sequence [steps, features] at each of whose steps it is applied alone.
    Otherwise it takes all numbers of an example, whatever their shape. The norm of each unit's weights
    is at most ``max_norm``.
    """

    inputs: Shape
    units: int
    activation: str = "identity"
    steps: int | None = None
    max_norm: float | None = None
    fuses = True

    @property
    def outputs(self) -> Shape:
        """One example's output."""
        return (self.units,) if self.steps is None else (self.steps, self.units)

    @property
    def width(self) -> int:
        """How many numbers one product takes."""
        return math.prod(self.inputs) // (self.steps or 1)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Weight and bias."""
        weight = Weight("weight", (self.width, self.units), fans=(self.width, self.units))
        return weight, Weight("bias", (self.units,))

    def kept(self, rows: int) -> int:
        """Keep the weights that it computes with, if they are bounded."""
        return self.width * self.units if self.max_norm is not None else 0

    def _weight(self, visit: Visit) -> Array:
        """Return the weights that it computes with."""
        own = visit.weights[0]
        return own if self.max_norm is None else visit.kept.view(0, own.shape)

    def forward(self, visit: Visit) -> None:
        """Enqueue the product with bias and activation."""
        weight, bias = self._weight(visit), visit.weights[1]
        if self.max_norm is not None:
            max_norm(visit.engine, visit.weights[0], weight, limit=self.max_norm)
        x, out = folded(visit.inputs[0], self.width), folded(visit.out, self.units)
        visit.engine.matmul(x, weight, out, Epilogue(bias, self.activation))

    def backward(
        self,
        visit: Visit,
        delta: Array,
        gradients: Sequence[Array] | None,
        below: Sequence[Below | None],
    ) -> None:
        """Enqueue the products that are its gradients."""
        x, by = folded(visit.inputs[0], self.width), folded(delta, self.units)
        if gradients is not None:
            own, to_bias = gradients
            visit.engine.matmul(x, by, own, layout="tn", column_sums=to_bias)
            if self.max_norm is not None:
                max_norm_gradient(visit.engine, own, visit.weights[0], own, limit=self.max_norm)
        if (to := below[0]) is not None:
            epilogue = Epilogue(derivative=(to.activation, x))
            out = folded(to.out, self.width)
            visit.engine.matmul(by, self._weight(visit), out, epilogue, layout="nt")

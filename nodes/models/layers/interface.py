"""What every kind of layer has: a shape, weights, and a forward and a backward pass."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver_kernels.engine.interface import Array, Engine

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Weight:
    """A parameter of a layer.

    Its first values are drawn by ``fans`` (how many inputs one output has, and outputs one input), or
    are ``fill``: one number, or one for each of its rows. The optimizer does not change ``state``,
    which only travels with the model.
    """

    name: str
    shape: Shape
    fans: tuple[int, int] | None = None
    fill: float | tuple[float, ...] = 0.0
    state: bool = False

    @property
    def size(self) -> int:
        """How many elements it has."""
        return math.prod(self.shape)


class InputGrad(NamedTuple):
    """Where the gradient by an input goes, and the activation whose derivative it is multiplied by.

    The input is that activation's output. The activation is "identity" for layers without
    ``fuses_activation_grad``.
    """

    out: Array
    activation: str


@dataclass(frozen=True, slots=True)
class LayerContext:
    """What a layer is given for a minibatch: arrays of float32 [rows, ...] on one engine.

    ``kept`` stays from the forward to the backward pass, ``scratch`` within one of them. ``stream`` and
    ``purpose`` name the random numbers: see `paramserver_kernels.ops.random`. ``training`` is False where the
    running statistics count, and nothing is dropped.
    """

    engine: Engine
    inputs: tuple[Array, ...]
    out: Array
    weights: Sequence[Array]
    saved: Array
    scratch: Array
    stream: Array
    purpose: int
    training: bool


class Layer(ABC):
    """One layer: it maps arrays [rows, *shape] to one array [rows, *outputs].

    The backward pass is given the gradient of the loss by the output before the activation. It
    computes the gradients by the weights, unless those are frozen (None), and by those inputs that
    have a place for it.
    """

    activation: str = "identity"
    """The function applied last, by the layer itself."""
    fuses_activation_grad: bool = False
    """True if the gradient by the input can be multiplied by an activation's derivative on the way."""
    needs_output: bool = False
    """True if the backward pass reads the layer's own output."""
    is_stochastic: bool = False
    """True if it draws random numbers in training."""

    @property
    @abstractmethod
    def outputs(self) -> Shape:
        """The shape of one example's output."""

    @property
    def weights(self) -> tuple[Weight, ...]:
        """Its parameters."""
        return ()

    def saved_size(self, rows: int) -> int:
        """Return how many elements it keeps for the backward pass of so many rows."""
        return 0

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return how many elements it needs within a pass, forward or backward."""
        return 0

    @abstractmethod
    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the output."""

    @abstractmethod
    def backward(
        self,
        ctx: LayerContext,
        grad_output: Array,
        grad_weights: Sequence[Array] | None,
        grad_inputs: Sequence[InputGrad | None],
    ) -> None:
        """Enqueue the gradients by the weights and by the inputs."""


def as_matrix(array: Array, columns: int) -> Array:
    """Return an array as a matrix with so many columns."""
    return array.view(0, (array.size // columns, columns))

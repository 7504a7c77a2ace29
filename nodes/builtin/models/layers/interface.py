"""The interface of a layer: its output shape, weights, and forward and backward passes."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.sparse import Bags

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Weight:
    """The declaration of a parameter tensor.

    Attributes:
        name: The tensor's name within its layer.
        shape: The tensor's shape.
        fans: (fan_in, fan_out) for random initialization; None initializes with `fill`.
        fill: The constant initial value: one number, or one per row.
        state: True for a tensor that is stored with the model but not trained by the optimizer,
            like a PyTorch buffer. In training mode, the forward pass must not read it, because it may
            not have arrived yet.
    """

    name: str
    shape: Shape
    fans: tuple[int, int] | None = None
    fill: float | tuple[float, ...] = 0.0
    state: bool = False

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)


class InputGrad(NamedTuple):
    """The destination of the gradient with respect to one input of a layer.

    Attributes:
        out: The array to write the gradient to.
        activation: The activation that produced the input; the layer multiplies the gradient by its
            derivative. Always "identity" for layers without `fuses_activation_grad`.
    """

    out: Array
    activation: str


InputGrads = Sequence[InputGrad | None]
"""The destination of each input's gradient, or None for an input that needs no gradient."""


class RowArrays(NamedTuple):
    """The device arrays that a sparse layer reads and writes in one pass.

    Attributes:
        bags: The minibatch's ids, as indices into `table`.
        table: float32 [capacity, dim]. Its first rows belong to the minibatch's distinct ids, and the
            remaining rows are unused.
        grad_table: Receives the gradient of `table`. It is None in inference and in a frozen layer.
    """

    bags: Bags
    table: Array
    grad_table: Array | None


@dataclass(frozen=True, slots=True)
class LayerContext:
    """The arguments of a layer's forward or backward pass over one minibatch.

    Attributes:
        engine: The engine that holds the arrays and runs the operations.
        inputs: The layer's inputs, float32 [rows, ...].
        out: The layer's output, float32 [rows, *layer.outputs].
        weights: The layer's weights, in the order of `BaseLayer.weights`.
        grad_weights: Receive the weights' gradients; None in the forward pass and if frozen.
        saved: Flat buffer that persists from the forward pass to the backward pass.
        scratch: Flat workspace, valid within one pass.
        rng_state: The minibatch's random state; see `paramserver_kernels.ops.random`.
        stream_id: The layer's own random stream.
        training: False in inference mode: no dropout, and batch norm uses its running statistics.
        rows: The arrays of each sparse table, by name.
    """

    engine: Engine
    inputs: tuple[Array, ...]
    out: Array
    weights: Sequence[Array]
    grad_weights: Sequence[Array] | None
    saved: Array
    scratch: Array
    rng_state: Array
    stream_id: int
    training: bool
    rows: Mapping[str, RowArrays]


class BaseLayer(ABC):
    """A layer that maps input arrays [rows, ...] to one output array [rows, *outputs].

    Layers are immutable descriptions. All arrays come in through the `LayerContext`.
    """

    activation: str = "identity"
    """The activation that the layer itself applies to its output."""
    fuses_activation_grad: bool = False
    """True if `backward` can multiply grad_input by the derivative of the preceding activation."""
    needs_output: bool = False
    """True if `backward` reads the layer's output."""
    is_stochastic: bool = False
    """True if the layer uses random numbers in training."""
    uses_batch_statistics: bool = False
    """True if, in training, an example's output depends on the other examples."""

    @property
    @abstractmethod
    def outputs(self) -> Shape:
        """The shape of one example's output."""

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The layer's parameter tensors."""
        return ()

    @property
    def multiply_adds(self) -> int:
        """The multiply-adds in the matrix products of one example's forward pass."""
        return 0

    @property
    def serial_steps(self) -> int:
        """The number of stages in a pass that must run in sequence, such as an RNN's time steps."""
        return 1

    def saved_size(self, rows: int) -> int:
        """Return the number of elements saved for the backward pass, for `rows` examples."""
        return 0

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the number of workspace elements that one pass needs, for `rows` examples."""
        return 0

    @abstractmethod
    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the computation of `ctx.out`."""

    @abstractmethod
    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the weights and the inputs.

        Args:
            ctx: The arrays of the forward pass; `ctx.grad_weights` receives the weights' gradients.
            grad_output: The gradient of the loss with respect to the output before `activation`.
            grad_inputs: The destination of each input's gradient; None entries are skipped.
        """


@dataclass(frozen=True)
class SameShapeLayer(BaseLayer):
    """A layer whose output has the same shape as its input."""

    shape: Shape

    @property
    def outputs(self) -> Shape:
        """The shape of one example's input and output."""
        return self.shape


def only_grad(grad_inputs: InputGrads) -> InputGrad:
    """Return the destination of the input's gradient, for a layer with one input and nothing to train.

    It is never None, because such a layer has a backward pass only if its input needs a gradient (see
    `BackwardPlan.requires_grad`).
    """
    (grad_input,) = grad_inputs
    assert grad_input is not None
    return grad_input


def as_matrix(array: Array, columns: int) -> Array:
    """Return a 2-D view of `array` with `columns` columns."""
    return array.view(0, (array.size // columns, columns))

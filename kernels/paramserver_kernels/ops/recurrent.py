"""Forward and backward pass of a simple RNN and of a GRU over whole sequences.

The simple RNN (Elman 1990) computes `h' = f(x W + b + h U)`. The GRU (Cho et al. 2014) has the gates
in Keras's order, update z, reset r, candidate n:

    z, r = gate(x W + b + h U)        h' = z h + (1 - z) n
    n = f(x W + b + (r h) V),  or with `reset_after`, as in cuDNN and PyTorch,
    n = f(x W + b + r (h V + d)),  and then h U also has a bias c

The initial state is zero. Internally all arrays are time-major, so that each step is contiguous.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.cell import (
    STANDARD_CELL,
    CellActivations,
    activated,
    activation_gradient,
    gate,
    gate_gradient,
)
from paramserver_kernels.engine.checks import check_arrays, check_shapes
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.strided import View, gather
from paramserver_kernels.ops.vectors import fill

GRAIN = 512
"""Minimum state elements per work-item on a CPU."""


@dataclass(frozen=True, slots=True)
class Cell:
    """A recurrent cell with I inputs and H hidden units.

    Attributes:
        kind: "rnn" or "gru".
        activations: The activation function f, and the activation function of the gates.
        reset_after: Whether a GRU applies its reset gate after the multiplication by V.
    """

    kind: Literal["rnn", "gru"]
    activations: CellActivations = STANDARD_CELL
    reset_after: bool = True

    def weight_shapes(self, inputs: int, units: int) -> tuple[tuple[int, ...], ...]:
        """Return the shapes of the cell's weights, which the module docstring defines.

        Every cell has W, b and U, in that order. A GRU also has V, and with `reset_after` also c and d.
        """
        if self.kind == "rnn":
            return (inputs, units), (units,), (units, units)
        biases = ((2 * units,), (units,)) if self.reset_after else ()
        return (inputs, 3 * units), (3 * units,), (units, 2 * units), (units, units), *biases

    def saved_size(self, batch: int, steps: int, inputs: int, units: int) -> int:
        """Return the number of elements that `recurrent` saves for the backward pass."""
        return batch * (steps * (inputs + (2 if self.kind == "rnn" else 8) * units) + units)


def recurrent_workspace_size(batch: int, steps: int, units: int) -> int:
    """Return the number of scratch elements that `recurrent` and `recurrent_gradient` need."""
    return batch * (steps + 2) * units


class _Sequence:
    """The buffers of one forward or backward pass over a minibatch of sequences.

    The constructor validates the shapes. The buffers that cover all time steps have the time-major
    shape [steps * batch, width].
    """

    def __init__(
        self,
        engine: Engine,
        cell: Cell,
        weights: Sequence[Array],
        shapes: tuple[tuple[int, ...], tuple[int, ...]],
        buffers: tuple[Array, Array],
        mask: Array | None,
    ) -> None:
        x_shape, out_shape = shapes
        saved, workspace = buffers
        if len(x_shape) != 3 or 0 in (*x_shape, *out_shape) or x_shape[:2] != out_shape[:-1]:
            raise KernelError(
                f"recurrent: expected [B,T,I] and [B,T,H], got {list(x_shape)} and {list(out_shape)}"
            )
        batch, steps, inputs = x_shape
        units = out_shape[2]
        if tuple(one.shape for one in weights) != (expected := cell.weight_shapes(inputs, units)):
            raise KernelError(f"recurrent: expected weights of the shapes {expected}")
        check_arrays(
            "recurrent",
            (saved, (cell.saved_size(batch, steps, inputs, units),)),
            (workspace, (recurrent_workspace_size(batch, steps, units),)),
            (mask, (batch, steps)),
        )
        self.batch = batch
        self.steps = steps
        self.units = units
        self._engine = engine
        self._cell = cell
        self._mask = mask
        rows = batch * steps
        parts = []
        self.previous = saved.view(0, (rows, units))  # with one more step: the final state
        self.hidden = saved.view(batch * units, (rows, units))
        offset = (rows + batch) * units
        for width in (
            (inputs, units) if cell.kind == "rnn" else (inputs, 3 * units, 2 * units, units, units)
        ):
            parts.append(saved.view(offset, (rows, width)))
            offset += rows * width
        self.x, self.sums, *self.gru_parts = parts
        self.back, self.carry = (workspace.view(i * batch * units, (batch, units)) for i in (0, 1))
        self.grad_output = workspace.view(2 * batch * units, (rows, units))

    def at(self, step: int, *arrays: Array) -> list[Array]:
        """Return a view of each array that holds only the rows of time step `step`."""
        shapes = [(self.batch, array.shape[1]) for array in arrays]
        return [a.view(step * s[0] * s[1], s) for a, s in zip(arrays, shapes, strict=True)]

    def run(self, operation: Operation, step: int, *arrays: Array) -> None:
        """Enqueue a kernel of recurrent.cl for the time step `step` of every sequence in the batch."""
        cell = self._cell
        masked = int(self._mask is not None)
        options = (masked, *cell.activations.scalars, cell.reset_after)
        scalars = (self.units, self.steps, step, *options)
        items = self.batch * self.units
        self._engine.run(operation, (*arrays, self._mask), scalars, items=items, grain=GRAIN)


def _swap_axes(engine: Engine, x: Array, first: int, second: int, out: Array) -> None:
    """Copy x[first,second,N] to out[second,first,N]."""
    width = x.size // (first * second)
    gather(engine, x, View((second, first, width), (width, second * width, 1)), out)


def recurrent(
    engine: Engine,
    cell: Cell,
    weights: Sequence[Array],
    x: Array,
    out: Array,
    saved: Array,
    workspace: Array,
    *,
    mask: Array | None = None,
) -> None:
    """Compute the hidden state after each time step.

    Args:
        engine: The engine to run on.
        cell: The kind of cell.
        weights: The weights, in the order and with the shapes of `Cell.weight_shapes`.
        x: [B,T,I].
        out: [B,T,H]; receives the hidden states.
        saved: [`Cell.saved_size`]; receives the activations for the backward pass.
        workspace: [`recurrent_workspace_size`] scratch.
        mask: [B,T]. Where it is 0 the state is carried over unchanged and repeated in `out`; `x`
            must be finite there too.
    """
    s = _Sequence(engine, cell, weights, (x.shape, out.shape), (saved, workspace), mask)
    w, b, u, *rest = weights
    _swap_axes(engine, x, s.batch, s.steps, s.x)
    engine.matmul(s.x, w, s.sums, Epilogue(b))
    fill(engine, s.previous.view(0, s.back.shape), 0.0)
    for step in range(s.steps):
        sums, previous, hidden = s.at(step, s.sums, s.previous, s.hidden)
        if cell.kind == "rnn":
            engine.matmul(previous, u, s.back)
            s.run(RNN_STEP, step, sums, s.back, previous, hidden)
            continue
        v, *biases = rest
        gates, operand, product = s.at(step, *s.gru_parts)
        engine.matmul(previous, u, gates, Epilogue(biases[0] if biases else None))
        s.run(GRU_GATES, step, sums, gates, previous, operand)
        engine.matmul(operand, v, product, Epilogue(biases[1] if biases else None))
        s.run(GRU_STATE, step, sums, product, previous, hidden)
    _swap_axes(engine, s.hidden, s.steps, s.batch, out)


def recurrent_gradient(
    engine: Engine,
    cell: Cell,
    weights: Sequence[Array],
    grad_output: Array,
    saved: Array,
    workspace: Array,
    gradients: Sequence[Array] | None,
    *,
    grad_input: Array | None = None,
    mask: Array | None = None,
) -> None:
    """Compute the gradients of `recurrent` by backpropagation through time.

    Args:
        engine: The engine to run on.
        cell: As in the forward pass.
        weights: As in the forward pass.
        grad_output: [B,T,H].
        saved: As written by `recurrent`; overwritten by this call.
        workspace: Scratch; need not be preserved since the forward pass.
        gradients: Receive the weights' gradients; None skips them.
        grad_input: [B,T,I]; receives the input gradient. None skips it.
        mask: As in the forward pass.
    """
    w, _, u, *rest = weights
    x_shape = (*grad_output.shape[:2], w.shape[0])
    s = _Sequence(engine, cell, weights, (x_shape, grad_output.shape), (saved, workspace), mask)
    _swap_axes(engine, grad_output, s.batch, s.steps, s.grad_output)
    fill(engine, workspace.view(0, (2 * s.back.size,)), 0.0)
    for step in reversed(range(s.steps)):
        grad, sums, previous = s.at(step, s.grad_output, s.sums, s.previous)
        if cell.kind == "rnn":
            s.run(RNN_STEP_GRADIENT, step, grad, s.back, s.carry, sums)
            engine.matmul(sums, u, s.back, layout="nt")
            continue
        gates, _, product = s.at(step, *s.gru_parts)
        s.run(GRU_STATE_GRADIENT, step, grad, s.back, s.carry, sums, product, previous)
        engine.matmul(product, rest[0], s.back, layout="nt")
        s.run(GRU_GATES_GRADIENT, step, s.back, s.carry, sums, gates, previous)
        engine.matmul(gates, u, s.back, layout="nt")
    if gradients is not None:
        grad_w, grad_b, grad_u, *grad_rest = gradients
        engine.matmul(s.x, s.sums, grad_w, layout="tn", column_sums=grad_b)
        if cell.kind == "rnn":
            engine.matmul(s.previous, s.sums, grad_u, layout="tn")
        else:
            gates, operand, product = s.gru_parts
            grad_v, *biases = grad_rest
            grad_c, grad_d = biases if biases else (None, None)
            engine.matmul(s.previous, gates, grad_u, layout="tn", column_sums=grad_c)
            engine.matmul(operand, product, grad_v, layout="tn", column_sums=grad_d)
    if grad_input is not None:
        check_shapes("recurrent_gradient", (grad_input, x_shape))
        engine.matmul(s.sums, w, s.x, layout="nt")
        _swap_axes(engine, s.x, s.steps, s.batch, grad_input)


@dataclass(frozen=True)
class _Step:
    """The arguments that all kernels in recurrent.cl share, such as the mask and the time step."""

    mask: np.ndarray | None
    units: int
    steps: int
    step: int
    masked: int
    activation: int
    slope: float
    reset_after: int

    @property
    def active(self) -> np.ndarray | bool:
        return True if self.mask is None else self.mask[:, self.step, None] != 0


def _rnn_step(
    sums: np.ndarray, product: np.ndarray, previous: np.ndarray, hidden: np.ndarray, s: _Step
) -> None:
    sums[...] = activated(sums + product, s.activation)
    hidden[...] = np.where(s.active, sums, previous)


def _rnn_step_gradient(
    grad_output: np.ndarray, back: np.ndarray, carry: np.ndarray, sums: np.ndarray, s: _Step
) -> None:
    grad = grad_output + back + carry
    sums[...] = np.where(s.active, activation_gradient(grad, sums, s.activation), 0)
    carry[...] = np.where(s.active, 0, grad)


def _gru_gates(
    sums: np.ndarray, product: np.ndarray, previous: np.ndarray, operand: np.ndarray, s: _Step
) -> None:
    gates = sums[:, : 2 * s.units]
    gates[...] = gate(gates + product, s.slope)
    operand[...] = previous if s.reset_after else gates[:, s.units :] * previous


def _gru_state(
    sums: np.ndarray, product: np.ndarray, previous: np.ndarray, hidden: np.ndarray, s: _Step
) -> None:
    update, reset, candidate = np.split(sums, 3, axis=1)
    total = candidate + (reset * product if s.reset_after else product)
    candidate[...] = activated(total, s.activation)
    hidden[...] = np.where(s.active, update * previous + (1 - update) * candidate, previous)


def _gru_state_gradient(
    grad_output: np.ndarray,
    back: np.ndarray,
    carry: np.ndarray,
    sums: np.ndarray,
    product: np.ndarray,
    previous: np.ndarray,
    s: _Step,
) -> None:
    update, reset, candidate = np.split(sums.copy(), 3, axis=1)
    grad_update, grad_reset, grad_candidate = np.split(sums, 3, axis=1)
    total = grad_output + back + carry
    grad = np.where(s.active, total, 0)
    grad_candidate[...] = activation_gradient(grad * (1 - update), candidate, s.activation)
    grad_update[...] = gate_gradient(grad * (previous - candidate), update, s.slope)
    if s.reset_after:
        grad_reset[...] = gate_gradient(grad_candidate * product, reset, s.slope)
    product[...] = grad_candidate * reset if s.reset_after else grad_candidate
    carry[...] = np.where(s.active, total * update, total)


def _gru_gates_gradient(
    grad_operand: np.ndarray,
    carry: np.ndarray,
    sums: np.ndarray,
    product: np.ndarray,
    previous: np.ndarray,
    s: _Step,
) -> None:
    reset = sums[:, s.units : 2 * s.units]
    carry += grad_operand if s.reset_after else grad_operand * reset
    if not s.reset_after:
        reset[...] = gate_gradient(grad_operand * previous, reset, s.slope)
    product[...] = sums[:, : 2 * s.units]


def _operation(reference: Callable[..., None], arrays: int) -> Operation:
    """Create the `Operation` for a NumPy reference and the kernel of the same name.

    The kernel's name has no leading underscore. It takes `arrays` arrays, followed by the fields of
    `_Step`.
    """

    def call(*arguments: Any) -> None:
        reference(*arguments[:arrays], _Step(*arguments[arrays:]))

    scalars = (*(np.int32,) * 5, np.float32, np.int32)
    return Operation(reference.__name__.lstrip("_"), "recurrent.cl", scalars, call)


RNN_STEP = _operation(_rnn_step, 4)
RNN_STEP_GRADIENT = _operation(_rnn_step_gradient, 4)
GRU_GATES = _operation(_gru_gates, 4)
GRU_STATE = _operation(_gru_state, 4)
GRU_STATE_GRADIENT = _operation(_gru_state_gradient, 6)
GRU_GATES_GRADIENT = _operation(_gru_gates_gradient, 5)

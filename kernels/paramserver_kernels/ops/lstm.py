"""Forward and backward pass of an LSTM over whole sequences.

Sources: Hochreiter and Schmidhuber 1997, "Long short-term memory"; the forget gate, Gers,
Schmidhuber and Cummins 2000, "Learning to forget". Gates are in PyTorch's order: input i, forget
f, candidate g, output o.

    i, f, o = sigmoid(...), g = tanh(...) of x W + h U + b
    c' = f c + i g        h' = o tanh(c')

`CellActivations` can replace tanh and the sigmoid. The initial state is zero. The input
projection x W + b is computed for all steps in one matmul.
"""

from dataclasses import dataclass
from typing import Any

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
from paramserver_kernels.engine.checks import check_arrays, check_float32, check_shapes
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.merge import transpose

GRAIN = 512
"""Minimum state elements per work-item on a CPU."""
ITEM_ROWS = 8
"""The number of sequences in one unit of work of the kernels that compute whole sequences.

It must equal ITEM_ROWS in lstm.cl.
"""
FMAS_PER_NS = 25
"""The approximate multiply-adds per nanosecond of the whole-sequence kernels on one core."""
SEQUENCE_UNITS = range(32, 193, 32)
"""The hidden sizes for which one kernel launch can compute whole sequences.

At these sizes, a row of the state divides evenly into register tiles, and the hidden-to-hidden weights
fit in a core's L2 cache.
"""


@dataclass(frozen=True)
class LstmWeights:
    """The weights of an LSTM with I inputs and H hidden units, or their gradients.

    Attributes:
        weight_ih: W[I,4H], the input-to-hidden weights.
        weight_hh: U[H,4H], the hidden-to-hidden weights.
        bias: b[4H].
    """

    weight_ih: Array
    weight_hh: Array
    bias: Array


def lstm_saved_size(batch: int, steps: int, units: int) -> int:
    """Return the number of elements that `lstm` saves for the backward pass."""
    return 6 * batch * steps * units


def lstm_workspace_size(batch: int, units: int) -> int:
    """Return the number of scratch elements that `lstm` and `lstm_gradient` need."""
    return 7 * batch * units + 4 * units * units


def lstm(
    engine: Engine,
    weights: LstmWeights,
    x: Array,
    out: Array,
    saved: Array,
    workspace: Array,
    *,
    mask: Array | None = None,
    activations: CellActivations = STANDARD_CELL,
) -> None:
    """Compute the hidden state after each time step.

    Args:
        engine: The engine to run on.
        weights: W, U and b.
        x: [B,T,I].
        out: [B,T,H]; receives the hidden states.
        saved: [`lstm_saved_size`]; receives the activations for the backward pass.
        workspace: [`lstm_workspace_size`] scratch.
        mask: [B,T]. Where it is 0 the state is carried over unchanged and repeated in `out`; `x`
            must be finite there too.
        activations: The activation functions of the cell and of its gates.
    """
    batch, steps, units = _check("lstm", weights, x, out, saved, workspace, mask)
    gates, cells, previous = _split_saved(saved, batch, steps, units)
    hidden = workspace.view(0, (batch, units))
    recurrent = workspace.view(hidden.size, (batch, 4 * units))
    rows = x.view(0, (batch * steps, x.shape[2]))
    engine.matmul(rows, weights.weight_ih, gates, Epilogue(weights.bias))
    arrays = (gates, recurrent, mask, cells, previous, hidden, out)
    options = (int(mask is not None), *activations.scalars)
    if _runs_whole_sequences(engine, units):
        scalars = (units, batch, steps, *options)
        _run_sequences(engine, LSTM_SEQUENCE, (weights.weight_hh, *arrays), scalars)
        return
    for step in range(steps):
        if step:
            engine.matmul(hidden, weights.weight_hh, recurrent)
        scalars = (units, steps, step, *options)
        engine.run(LSTM_STEP, arrays, scalars, items=hidden.size, grain=GRAIN)


def lstm_gradient(
    engine: Engine,
    weights: LstmWeights,
    grad_output: Array,
    x: Array,
    saved: Array,
    workspace: Array,
    gradients: LstmWeights | None,
    *,
    grad_input: Array | None = None,
    mask: Array | None = None,
    activations: CellActivations = STANDARD_CELL,
) -> None:
    """Compute the gradients of `lstm` by backpropagation through time.

    Args:
        engine: The engine to run on.
        weights: W, U and b.
        grad_output: [B,T,H].
        x: [B,T,I], the forward input.
        saved: As written by `lstm`; overwritten by this call.
        workspace: [`lstm_workspace_size`] scratch; need not be preserved since the forward pass.
        gradients: Receives the weight gradients; None skips them.
        grad_input: [B,T,I]; receives the input gradient. None skips it.
        mask: As in the forward pass.
        activations: As in the forward pass.
    """
    op_name = "lstm_gradient"
    batch, steps, units = _check(op_name, weights, x, grad_output, saved, workspace, mask)
    gates, cells, previous = _split_saved(saved, batch, steps, units)
    grad_gates = workspace.view(0, (batch, 4 * units))
    grad_hidden, grad_skip, grad_cell = (
        workspace.view(index * batch * units, (batch, units)) for index in (4, 5, 6)
    )
    # Transpose U once: every step multiplies by it, and "nn" packs faster than "nt".
    transposed = workspace.view(7 * batch * units, (4 * units, units))
    recurrent = weights.weight_hh.view(0, (1, units, 4 * units))
    transpose(engine, recurrent, transposed.view(0, (1, 4 * units, units)))
    arrays = (grad_output, gates, mask, cells, grad_hidden, grad_skip, grad_cell, grad_gates)
    options = (int(mask is not None), *activations.scalars)
    if _runs_whole_sequences(engine, units):
        scalars = (units, batch, steps, *options)
        _run_sequences(engine, LSTM_SEQUENCE_GRADIENT, (transposed, *arrays), scalars)
    else:
        for step in reversed(range(steps)):
            scalars = (units, steps, step, *options)
            engine.run(LSTM_STEP_GRADIENT, arrays, scalars, items=grad_cell.size, grain=GRAIN)
            if step:
                engine.matmul(grad_gates, transposed, grad_hidden)
    shape = (batch * steps, x.shape[2])
    rows = x.view(0, shape)
    if gradients is not None:
        engine.matmul(rows, gates, gradients.weight_ih, layout="tn", column_sums=gradients.bias)
        engine.matmul(previous, gates, gradients.weight_hh, layout="tn")
    if grad_input is not None:
        check_shapes(op_name, (grad_input, x.shape))
        engine.matmul(gates, weights.weight_ih, grad_input.view(0, shape), layout="nt")


def _runs_whole_sequences(engine: Engine, units: int) -> bool:
    """Return True if a single kernel launch should compute all time steps.

    The alternative launches two small kernels per time step. On a CPU, the overhead of those launches
    is as large as their arithmetic. Both ways give the same results.
    """
    return engine.info.type in ("cpu", "numpy") and units in SEQUENCE_UNITS


def _run_sequences(
    engine: Engine, operation: Operation, arrays: tuple[Array | None, ...], scalars: tuple[Any, ...]
) -> None:
    """Enqueue an LSTM kernel that computes all time steps of its sequences in one launch."""
    units, batch, steps, *_ = scalars
    work = batch * steps * 4 * units * units / FMAS_PER_NS
    engine.run(operation, arrays, scalars, items=-(-batch // ITEM_ROWS), work=work)


def _check(
    op_name: str,
    weights: LstmWeights,
    x: Array,
    out: Array,
    saved: Array,
    workspace: Array,
    mask: Array | None,
) -> tuple[int, int, int]:
    """Validate the shapes, and return the batch size, the time steps and the hidden units."""
    if len(out.shape) != 3 or 0 in out.shape or len(x.shape) != 3:
        raise KernelError(
            f"{op_name}: expected 3-D arrays, got {list(x.shape)} and {list(out.shape)}"
        )
    batch, steps, units = out.shape
    check_shapes(
        op_name,
        (x, (batch, steps, x.shape[2])),
        (weights.weight_hh, (units, 4 * units)),
        (saved, (lstm_saved_size(batch, steps, units),)),
        (workspace, (lstm_workspace_size(batch, units),)),
    )
    check_float32(op_name, x, out, saved, workspace)
    check_arrays(op_name, (mask, (batch, steps)))
    return batch, steps, units


def _split_saved(saved: Array, batch: int, steps: int, units: int) -> tuple[Array, Array, Array]:
    """Split `saved` into gates [BT,4H], new cell states [BT,H] and previous hidden states [BT,H]."""
    rows = batch * steps
    return (
        saved.view(0, (rows, 4 * units)),
        saved.view(4 * rows * units, (rows, units)),
        saved.view(5 * rows * units, (rows, units)),
    )


def lstm_step_reference(
    gates: np.ndarray,
    recurrent: np.ndarray,
    mask: np.ndarray | None,
    cells: np.ndarray,
    previous: np.ndarray,
    hidden: np.ndarray,
    out: np.ndarray,
    *scalars: Any,
) -> None:
    """Apply the gate activations of one time step and update the cell and hidden state."""
    _units, steps, step, _masked, activation, slope = scalars
    sums, state, old = (_split_steps(array, steps) for array in (gates, cells, previous))
    if step:
        sums[:, step] += recurrent
    else:
        hidden[...] = 0
    _, _, candidate, _ = parts = np.split(sums[:, step], 4, axis=1)
    candidate[...] = activated(candidate, activation)
    for part in (parts[0], parts[1], parts[3]):
        part[...] = gate(part, slope)
    last = state[:, step - 1] if step else np.zeros_like(hidden)
    active = True if mask is None else mask[:, step, None] != 0
    old[:, step] = hidden
    state[:, step] = np.where(active, parts[1] * last + parts[0] * candidate, last)
    hidden[...] = np.where(active, parts[3] * activated(state[:, step], activation), hidden)
    out[:, step] = hidden


def lstm_step_gradient_reference(
    grad_output: np.ndarray,
    gates: np.ndarray,
    mask: np.ndarray | None,
    cells: np.ndarray,
    grad_hidden: np.ndarray,
    grad_skip: np.ndarray,
    grad_cell: np.ndarray,
    grad_gates: np.ndarray,
    *scalars: Any,
) -> None:
    """Compute the gradients of one time step's gate preactivations and of the previous cell state."""
    _units, steps, step, _masked, activation, slope = scalars
    sums = _split_steps(gates, steps)
    states = _split_steps(cells, steps)
    if step == steps - 1:
        grad_hidden[...] = grad_skip[...] = grad_cell[...] = 0
    input_gate, forget, candidate, output = np.split(sums[:, step], 4, axis=1)
    previous = states[:, step - 1] if step else np.zeros_like(grad_cell)
    state = activated(states[:, step], activation)
    grad = grad_output[:, step] + grad_hidden + grad_skip
    grad_state = grad_cell + activation_gradient(grad * output, state, activation)
    parts = (
        gate_gradient(grad_state * candidate, input_gate, slope),
        gate_gradient(grad_state * previous, forget, slope),
        activation_gradient(grad_state * input_gate, candidate, activation),
        gate_gradient(grad * state, output, slope),
    )
    active = True if mask is None else mask[:, step, None] != 0
    grad_cell[...] = np.where(active, grad_state * forget, grad_cell)
    grad_skip[...] = np.where(active, 0, grad)
    grad_gates[...] = np.where(active, np.concatenate(parts, axis=1), 0)
    sums[:, step] = grad_gates


def lstm_sequence_reference(weight_hh: np.ndarray, *arguments: Any) -> None:
    """Compute the forward pass of all time steps. The arguments are the same as the kernel's."""
    gates, recurrent, mask, cells, previous, hidden, out, units, _, steps, *options = arguments
    for step in range(steps):
        if step:
            np.matmul(hidden, weight_hh, out=recurrent)
        lstm_step_reference(
            gates, recurrent, mask, cells, previous, hidden, out, units, steps, step, *options
        )


def lstm_sequence_gradient_reference(transposed: np.ndarray, *arguments: Any) -> None:
    """Backpropagate through all time steps, from last to first.

    The arguments are the same as the kernel's.
    """
    grad_output, gates, mask, cells, grad_hidden, grad_skip, grad_cell, grad_gates = arguments[:8]
    units, _, steps, *options = arguments[8:]
    carried = (grad_hidden, grad_skip, grad_cell, grad_gates)
    for step in reversed(range(steps)):
        lstm_step_gradient_reference(
            grad_output, gates, mask, cells, *carried, units, steps, step, *options
        )
        if step:
            np.matmul(grad_gates, transposed, out=grad_hidden)


def _split_steps(rows: np.ndarray, steps: int) -> np.ndarray:
    return rows.reshape(-1, steps, rows.shape[-1])


_SCALARS = (np.uint64, np.int32, np.int32, np.int32, np.int32, np.float32)
LSTM_STEP = Operation.of(lstm_step_reference, "lstm.cl", *_SCALARS)
LSTM_STEP_GRADIENT = Operation.of(lstm_step_gradient_reference, "lstm.cl", *_SCALARS)
LSTM_SEQUENCE = Operation.of(lstm_sequence_reference, "lstm.cl", *_SCALARS)
LSTM_SEQUENCE_GRADIENT = Operation.of(lstm_sequence_gradient_reference, "lstm.cl", *_SCALARS)

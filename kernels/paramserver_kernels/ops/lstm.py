"""Long short-term memory over whole sequences, forward and backward.

Sources: Hochreiter and Schmidhuber 1997, "Long short-term memory"; the forget gate, Gers,
Schmidhuber and Cummins 2000, "Learning to forget". Gates stand in PyTorch's order: input i, forget
f, candidate g, output o.

    i, f, o = sigmoid(...), g = tanh(...) of x W + h U + b
    c' = f c + i g        h' = o tanh(c')

The first state is zeros. What does not depend on the state is computed for all steps by one product.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.merge import transpose

GRAIN = 512
"""Elements of the state that are worth a work-item."""


@dataclass(frozen=True)
class LstmWeights:
    """The weights, or their gradients: I inputs, H hidden units."""

    by_input: Array
    """W[I,4H]."""
    by_hidden: Array
    """U[H,4H]."""
    bias: Array
    """b[4H]."""


def lstm_saved_size(batch: int, steps: int, units: int) -> int:
    """Return the number of elements that `lstm` keeps for its gradient."""
    return 6 * batch * steps * units


def lstm_workspace_size(batch: int, units: int) -> int:
    """Return the number of elements that `lstm` and its gradient need for a while."""
    return 7 * batch * units + 4 * units * units


def lstm(
    engine: Engine,
    weights: LstmWeights,
    x: Array,
    out: Array,
    kept: Array,
    scratch: Array,
    *,
    mask: Array | None = None,
) -> None:
    """Compute the hidden state after each step, out[B,T,H], from x[B,T,I].

    Args:
        engine: where to compute.
        weights: W, U and b.
        x: float32[B,T,I].
        out: float32[B,T,H], written.
        kept: float32[`lstm_saved_size`], written, for the gradient.
        scratch: float32[`lstm_workspace_size`], written.
        mask: float32[B,T]; where it is 0, the state stays and `out` repeats it. Even there x must
            be finite.
    """
    batch, steps, units = _check("lstm", weights, x, out, kept, scratch, mask)
    gates, cells, before = _kept(kept, batch, steps, units)
    hidden = scratch.view(0, (batch, units))
    recurrent = scratch.view(hidden.size, (batch, 4 * units))
    rows = x.view(0, (batch * steps, x.shape[2]))
    engine.matmul(rows, weights.by_input, gates, Epilogue(weights.bias))
    arrays = (gates, recurrent, mask, cells, before, hidden, out)
    for step in range(steps):
        if step:
            engine.matmul(hidden, weights.by_hidden, recurrent)
        numbers = (units, steps, step, int(mask is not None))
        engine.run(LSTM_STEP, arrays, numbers, items=hidden.size, grain=GRAIN)


def lstm_gradient(
    engine: Engine,
    weights: LstmWeights,
    delta: Array,
    x: Array,
    kept: Array,
    scratch: Array,
    gradients: LstmWeights | None,
    *,
    grad_input: Array | None = None,
    mask: Array | None = None,
) -> None:
    """Compute the gradients by the weights and by x[B,T,I], each unless its place is None.

    `delta[B,T,H]` is the gradient by `lstm`'s output. `kept` is as `lstm` left it, and is used up;
    `scratch` may have been used for anything since.
    """
    what = "lstm_gradient"
    batch, steps, units = _check(what, weights, x, delta, kept, scratch, mask)
    gates, cells, before = _kept(kept, batch, steps, units)
    by_sums = scratch.view(0, (batch, 4 * units))
    by_hidden, passed, by_cell = (
        scratch.view(place * batch * units, (batch, units)) for place in (4, 5, 6)
    )
    # A product packs a matrix faster as it lies than transposed, and every step has this product.
    across = scratch.view(7 * batch * units, (4 * units, units))
    recurrent = weights.by_hidden.view(0, (1, units, 4 * units))
    transpose(engine, recurrent, across.view(0, (1, 4 * units, units)))
    arrays = (delta, gates, mask, cells, by_hidden, passed, by_cell, by_sums)
    for step in reversed(range(steps)):
        numbers = (units, steps, step, int(mask is not None))
        engine.run(LSTM_STEP_GRADIENT, arrays, numbers, items=by_cell.size, grain=GRAIN)
        if step:
            engine.matmul(by_sums, across, by_hidden)
    shape = (batch * steps, x.shape[2])
    rows = x.view(0, shape)
    if gradients is not None:
        engine.matmul(rows, gates, gradients.by_input, layout="tn", column_sums=gradients.bias)
        engine.matmul(before, gates, gradients.by_hidden, layout="tn")
    if grad_input is not None:
        check_same(what, (grad_input, x.shape))
        engine.matmul(gates, weights.by_input, grad_input.view(0, shape), layout="nt")


def _check(
    what: str,
    weights: LstmWeights,
    x: Array,
    out: Array,
    kept: Array,
    scratch: Array,
    mask: Array | None,
) -> tuple[int, int, int]:
    """Return (B, T, H)."""
    if len(out.shape) != 3 or 0 in out.shape or len(x.shape) != 3:
        raise KernelError(f"{what} takes sequences, got {list(x.shape)} and {list(out.shape)}")
    batch, steps, units = out.shape
    check_same(
        what,
        (x, (batch, steps, x.shape[2])),
        (weights.by_hidden, (units, 4 * units)),
        (kept, (lstm_saved_size(batch, steps, units),)),
        (scratch, (lstm_workspace_size(batch, units),)),
    )
    check_floats(what, x, out, kept, scratch)
    if mask is not None:
        check_same(what, (mask, (batch, steps)))
        check_floats(what, mask)
    return batch, steps, units


def _kept(kept: Array, batch: int, steps: int, units: int) -> tuple[Array, Array, Array]:
    """Return the gates, the cells after each step, and the hidden state before it, as rows [BT,...]."""
    rows = batch * steps
    return (
        kept.view(0, (rows, 4 * units)),
        kept.view(4 * rows * units, (rows, units)),
        kept.view(5 * rows * units, (rows, units)),
    )


def lstm_step_reference(
    gates: np.ndarray,
    recurrent: np.ndarray,
    mask: np.ndarray | None,
    cells: np.ndarray,
    before: np.ndarray,
    hidden: np.ndarray,
    out: np.ndarray,
    units: int,
    steps: int,
    step: int,
    masked: int,
) -> None:
    """Activate a step's gates and move the state."""
    sums, state, old = (_by_step(array, steps) for array in (gates, cells, before))
    if step:
        sums[:, step] += recurrent
    else:
        hidden[...] = 0
    _, _, candidate, _ = parts = np.split(sums[:, step], 4, axis=1)
    np.tanh(candidate, out=candidate)
    for part in (parts[0], parts[1], parts[3]):
        part[...] = 0.5 * np.tanh(0.5 * part) + 0.5  # the sigmoid, in a form that cannot overflow
    last = state[:, step - 1] if step else np.zeros_like(hidden)
    moves = True if mask is None else mask[:, step, None] != 0
    old[:, step] = hidden
    state[:, step] = np.where(moves, parts[1] * last + parts[0] * candidate, last)
    hidden[...] = np.where(moves, parts[3] * np.tanh(state[:, step]), hidden)
    out[:, step] = hidden


def lstm_step_gradient_reference(
    delta: np.ndarray,
    gates: np.ndarray,
    mask: np.ndarray | None,
    cells: np.ndarray,
    by_hidden: np.ndarray,
    passed: np.ndarray,
    by_cell: np.ndarray,
    by_sums: np.ndarray,
    units: int,
    steps: int,
    step: int,
    masked: int,
) -> None:
    """Compute the gradients by a step's gates, and by the cell before it."""
    sums, states = _by_step(gates, steps), _by_step(cells, steps)
    if step == steps - 1:
        by_hidden[...] = passed[...] = by_cell[...] = 0
    input_gate, forget, candidate, output = np.split(sums[:, step], 4, axis=1)
    before = states[:, step - 1] if step else np.zeros_like(by_cell)
    state = np.tanh(states[:, step])
    given = delta[:, step] + by_hidden + passed
    by_state = by_cell + given * output * (1 - state * state)
    parts = (
        by_state * candidate * input_gate * (1 - input_gate),
        by_state * before * forget * (1 - forget),
        by_state * input_gate * (1 - candidate * candidate),
        given * state * output * (1 - output),
    )
    moves = True if mask is None else mask[:, step, None] != 0
    by_cell[...] = np.where(moves, by_state * forget, by_cell)
    passed[...] = np.where(moves, 0, given)
    by_sums[...] = np.where(moves, np.concatenate(parts, axis=1), 0)
    sums[:, step] = by_sums


def _by_step(rows: np.ndarray, steps: int) -> np.ndarray:
    return rows.reshape(-1, steps, rows.shape[-1])


_NUMBERS = (np.uint64, np.int32, np.int32, np.int32)
LSTM_STEP = Operation("lstm_step", "lstm.cl", 7, _NUMBERS, lstm_step_reference)
LSTM_STEP_GRADIENT = Operation(
    "lstm_step_gradient", "lstm.cl", 8, _NUMBERS, lstm_step_gradient_reference
)

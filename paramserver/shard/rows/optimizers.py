"""The sparse optimizers, which update only the records of rows that have a gradient.

They run in NumPy, because a sparse table stays in host memory, and gathering its rows costs more than
the arithmetic. Every operation is correctly rounded and confined to one row, so a result depends
neither on the CPU nor on which rows are updated together.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver.base import Floats
from paramserver.config import Keys, RowBlock, RowsSpec, initial_rows, rate_at

_F = np.float32


def new_records(spec: RowsSpec, keys: Keys) -> Floats:
    """Return the initial weights and optimizer state of new rows, float32 [n, width]."""
    records = np.zeros((len(keys), spec.width), _F)
    dim = spec.dim
    optimizer = spec.optimizer
    records[:, :dim] = initial_rows(spec, keys)
    if optimizer.initial_accumulator:
        columns = min(optimizer.state_columns(dim), dim)
        records[:, dim : dim + columns] = optimizer.initial_accumulator
    return records


def warm_records(
    spec: RowsSpec, block: RowBlock, state: Floats | None = None, *, update: int = 0
) -> Floats:
    """Return the records, float32 [n, width], of rows that are warm-started from a saved model.

    Each record consists of a row's weights from ``block``, followed by its optimizer ``state``, float32
    [n, state columns]. By default, that is the state of a new row. ``update`` is the number of the
    table's next update, from 0, whose scheduled learning rate FTRL's state has to match.
    """
    records = new_records(spec, block.keys)
    dim = spec.dim
    optimizer = spec.optimizer
    records[:, :dim] = weights = block.values
    if state is not None:
        records[:, dim : dim + optimizer.state_columns(dim)] = state
    if optimizer.name == "ftrl":
        alpha = rate_at(optimizer.learning_rate, update)
        if alpha:
            # FTRL derives the weights from z, so its first step would otherwise forget them.
            n = records[:, dim : 2 * dim]
            z = records[:, 2 * dim : 3 * dim]
            divisor = (np.sqrt(n) + optimizer.beta) / alpha + optimizer.l2
            derived = -weights * divisor - np.sign(weights) * optimizer.l1
            z[...] = np.where(weights == 0, z.clip(-optimizer.l1, optimizer.l1), derived)
    return records


def optimize(spec: RowsSpec, records: Floats, gradient: Floats, rate: float, step: int) -> None:
    """Apply one optimizer step to ``records`` in place.

    An overflow leaves NaN or infinity in the records without a warning, so the caller must check
    them.

    Args:
        spec: The sparse table.
        records: float32 [n, width].
        gradient: float32 [n, dim]; it is overwritten.
        rate: The learning rate.
        step: The number of the table's update, from 1.
    """
    dim = spec.dim
    optimizer = spec.optimizer
    # NumPy is several times faster on contiguous arrays than on short strided rows.
    weights = records[:, :dim].copy()
    columns = optimizer.state_columns(dim)
    state = [records[:, at : at + min(columns, dim)] for at in range(dim, dim + columns, dim)]
    with np.errstate(all="ignore"):
        if optimizer.weight_decay:
            gradient += _F(optimizer.weight_decay) * weights
        if optimizer.name == "ftrl":
            if rate:
                records[:, :dim] = _ftrl(spec, weights, state, gradient, _F(rate))
            return
        if optimizer.name == "adam":
            rate *= math.sqrt(1 - optimizer.beta2**step) / (1 - optimizer.beta1**step)
            gradient = _adam(spec, state, gradient)
        elif optimizer.name != "sgd":
            squares = gradient * gradient
            if optimizer.name == "rowwise_adagrad":
                squares = squares.sum(axis=1, keepdims=True) / _F(dim)
            squares += state[0]
            state[0][...] = squares
            gradient /= np.sqrt(squares, out=squares) + _F(optimizer.epsilon)
        gradient *= _F(rate)
        weights -= gradient
        records[:, :dim] = weights


def _adam(spec: RowsSpec, state: list[Floats], gradient: Floats) -> Floats:
    """Update Adam's two moments, and return the update without learning rate or bias correction."""
    first, second = (moment.copy() for moment in state)
    first += (gradient - first) * _F(1 - spec.optimizer.beta1)
    second += (gradient * gradient - second) * _F(1 - spec.optimizer.beta2)
    state[0][...] = first
    state[1][...] = second
    first /= np.sqrt(second) + _F(spec.optimizer.epsilon)
    return first


def _ftrl(
    spec: RowsSpec, weights: Floats, state: list[Floats], gradient: Floats, alpha: np.float32
) -> Floats:
    """Update the sums ``n`` and ``z`` of McMahan et al.'s Algorithm 1; return the new weights."""
    optimizer = spec.optimizer
    n, z = (sums.copy() for sums in state)
    squares = gradient * gradient
    old_root = np.sqrt(n)
    n += squares
    root = np.sqrt(n)
    roots = root + old_root
    sigma = np.where(roots > 0, squares / roots, _F(0)) / alpha  # root - old_root would cancel
    z += gradient - sigma * weights
    state[0][...] = n
    state[1][...] = z
    shrunk = np.copysign(_F(optimizer.l1), z) - z
    divisor = (root + _F(optimizer.beta)) / alpha + _F(optimizer.l2)
    return np.where(np.abs(z) <= _F(optimizer.l1), _F(0), shrunk / divisor)

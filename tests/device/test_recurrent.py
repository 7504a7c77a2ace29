"""The RNN and GRU kernels against the float64 engine, whose gradients the model tests check."""

import numpy as np
import pytest

from paramserver_kernels.engine.cell import CellActivations
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.recurrent import (
    Cell,
    recurrent,
    recurrent_gradient,
    recurrent_workspace_size,
)
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import get, normal, put

BATCH = 3
STEPS = 4
INPUTS = 2
UNITS = 5
MASK = np.array([[1, 1, 1, 1], [0, 1, 0, 1], [1, 0, 0, 0]], np.float32)


def results(engine: Engine, cell: Cell, *, masked: bool) -> list[np.ndarray]:
    shapes = cell.weight_shapes(INPUTS, UNITS)
    weights = [put(engine, normal(seed, *shape) / 2) for seed, shape in enumerate(shapes)]
    x = put(engine, normal(7, BATCH, STEPS, INPUTS))
    out = engine.empty((BATCH, STEPS, UNITS))
    grad_x, *grads = (engine.empty(shape) for shape in (x.shape, *shapes))
    saved = engine.empty((cell.saved_size(BATCH, STEPS, INPUTS, UNITS),))
    scratch = engine.empty((recurrent_workspace_size(BATCH, STEPS, UNITS),))
    mask = put(engine, MASK) if masked else None
    grad = put(engine, normal(8, *out.shape))
    recurrent(engine, cell, weights, x, out, saved, scratch, mask=mask)
    recurrent_gradient(
        engine, cell, weights, grad, saved, scratch, grads, grad_input=grad_x, mask=mask
    )
    return [get(engine, array) for array in (out, grad_x, *grads)]


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize(
    "cell",
    [Cell("rnn"), Cell("gru"), Cell("gru", CellActivations("relu", 0.4), reset_after=False)],
    ids=["rnn", "gru", "hard gru"],
)
def test_kernels_match_float64(engine: Engine, cell: Cell, masked: bool) -> None:
    actual = results(engine, cell, masked=masked)
    for one, expected in zip(actual, results(Float64Engine(), cell, masked=masked), strict=True):
        np.testing.assert_allclose(one, expected, atol=1e-5 * max(1, np.abs(expected).max()))
    if masked:
        hidden = actual[0]
        assert not hidden[1, 0].any()
        np.testing.assert_array_equal(hidden[2, 3], hidden[2, 0])

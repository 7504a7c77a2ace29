"""Compares a device's results with NumPy's, to detect faulty drivers."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.arrays import Array, GemmLayout
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import losses, random, reductions
from paramserver_kernels.reference.engine import NumpyEngine

TOLERANCE = 1e-4
"""Maximum absolute error, relative to the largest magnitude in NumPy's result."""

ROWS, COLUMNS, INNER = 70, 33, 130
"""Dimensions that are not multiples of any tile size, so that edge handling is tested."""


def find_mismatches(engine: Engine) -> list[str]:
    """Return the names of the operations whose results differ from NumPy's."""
    wrong = []
    reference = NumpyEngine(numpy_device())
    for (name, got), (_, expected) in zip(_results(engine), _results(reference), strict=True):
        largest = float(np.abs(expected).max())
        if not np.allclose(got, expected, rtol=0.0, atol=TOLERANCE * largest):
            wrong.append(name)
    return wrong


def _results(engine: Engine) -> Iterator[tuple[str, np.ndarray]]:
    """Yield each operation's name and result, using the same inputs on every device."""

    def put(host: np.ndarray) -> Array:
        array = engine.empty(host.shape, host.dtype.type)
        engine.upload(array, host)
        engine.wait()
        return array

    def filled(*shape: int) -> Array:
        return put(np.random.default_rng(7).random(shape, np.float32))

    def result(array: Array) -> np.ndarray:
        host = np.empty(array.shape, array.dtype)
        engine.download(array, host)
        engine.wait()
        return host

    dropped = engine.empty((ROWS, COLUMNS))
    stream = put(random.rng_state(7, 11, 13))
    random.dropout(engine, filled(ROWS, COLUMNS), dropped, stream, rate=0.5, stream_id=17)
    yield "dropout", result(dropped)
    layouts: tuple[GemmLayout, ...] = ("nn", "tn", "nt")
    for layout in layouts:
        a = filled(INNER, ROWS) if layout == "tn" else filled(ROWS, INNER)
        b = filled(COLUMNS, INNER) if layout == "nt" else filled(INNER, COLUMNS)
        product = engine.empty((ROWS, COLUMNS))
        sums = engine.empty((COLUMNS,))
        engine.matmul(a, b, product, layout=layout, column_sums=sums)
        yield f"matmul {layout}", result(product)
        yield f"column sums {layout}", result(sums)
    inputs, total = filled(ROWS, COLUMNS), engine.empty((COLUMNS,))
    reductions.column_sum(engine, inputs, total)
    yield "column_sum", result(total)
    grad_output, stats = engine.empty((ROWS, COLUMNS)), engine.empty((2,))
    labels = put(np.arange(ROWS, dtype=np.int32) % COLUMNS)
    rows = losses.workspace(engine, ROWS)
    losses.softmax_cross_entropy(engine, inputs, labels, grad_output, stats, rows)
    yield "softmax_cross_entropy", result(grad_output)
    losses.mean_squared_error(engine, inputs, filled(ROWS, COLUMNS), grad_output, stats, rows)
    yield "mean_squared_error", result(stats)

"""The tensors and ids that both sides use, and the timing of their calls. It needs only NumPy."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

LEARNING_RATE = 1e-3
SPARSE_ROWS = 100_000
SPARSE_DIM = 16
SPARSE_BATCHES = 16
SPARSE_STRIDE = 7919
"""A prime, so that its multiples scatter a batch over the table without a collision."""

Shape = tuple[int, ...]
Array = npt.NDArray[np.float32]


def resnet50_shapes() -> list[Shape]:
    """Return the shapes of ResNet-50's 161 parameters, which have 25,557,032 elements in all."""

    def convolution(outputs: int, inputs: int, kernel: int) -> list[Shape]:
        return [(outputs, inputs, kernel, kernel), (outputs,), (outputs,)]  # with its BatchNorm

    shapes = convolution(64, 3, 7)
    inputs = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            shapes += convolution(width, inputs, 1)
            shapes += convolution(width, width, 3)
            shapes += convolution(4 * width, width, 1)
            if block == 0:
                shapes += convolution(4 * width, inputs, 1)
            inputs = 4 * width
    return [*shapes, (1000, inputs), (1000,)]


def gradients(shapes: list[Shape]) -> list[Array]:
    """Return a separately allocated gradient of each shape."""
    random = np.random.default_rng(1)
    return [random.random(shape, np.float32) for shape in shapes]


def id_batches(size: int) -> list[npt.NDArray[np.int64]]:
    """Return batches of ``size`` distinct ids each. They are sorted, which MXNet requires."""
    numbers = np.arange(SPARSE_BATCHES * size).reshape(SPARSE_BATCHES, size)
    return [*np.sort(numbers * SPARSE_STRIDE % SPARSE_ROWS)]


def time_calls(call: Callable[[], object], count: int) -> float:
    """Return the mean seconds of ``count`` calls."""
    start = time.perf_counter()
    for _ in range(count):
        call()
    return (time.perf_counter() - start) / count

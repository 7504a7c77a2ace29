"""Input arrays for the GEMM and convolution benchmarks, shared by all contenders."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver_kernels.engine.window import SlidingWindow
from scripts.benchmarks.harness.timing import buffer_set_count

Floats = npt.NDArray[np.float32]


def factors(form: str, m: int, n: int, k: int) -> list[tuple[Floats, Floats]]:
    """Return random input matrix pairs (A, B) for a GEMM, one pair per buffer set."""
    rng = np.random.default_rng(1)
    return [
        (
            rng.random((k, m) if form == "tn" else (m, k), np.float32) - np.float32(0.5),
            rng.random((n, k) if form == "nt" else (k, n), np.float32) - np.float32(0.5),
        )
        for _ in range(buffer_set_count(4 * (m * k + k * n + m * n)))
    ]


class Convolution:
    """Buffer sets for a convolution; each holds images, filters and the output gradient."""

    def __init__(
        self, x: tuple[int, int, int], filters: int, size: int, padding: int, batch: int
    ) -> None:
        rng = np.random.default_rng(1)
        self.window = SlidingWindow((size, size), padding=(padding, padding))
        self.out = (batch, filters, *self.window.output_size((x[1], x[2])))
        self.sets: list[tuple[Floats, Floats, Floats]] = []
        for _ in range(buffer_set_count(4 * batch * int(np.prod(x)) + 4 * int(np.prod(self.out)))):
            arrays = [
                rng.random(shape, np.float32) - np.float32(0.5)
                for shape in ((batch, *x), (filters, x[0], size, size), self.out)
            ]
            self.sets.append((arrays[0], arrays[1], arrays[2]))


def checksum(*arrays: npt.NDArray[Any]) -> float:
    """Return the sum of absolute values, a layout-independent checksum for comparing results."""
    return sum(float(np.abs(array).sum(dtype=np.float64)) for array in arrays)

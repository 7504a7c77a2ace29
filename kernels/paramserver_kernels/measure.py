"""Microbenchmarks of each kernel family, for `paramserver doctor`.

Together they take less than 5 seconds once the kernels are compiled and cached.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array, GemmLayout
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.ops import activations, attention, layer_norm, losses, reductions
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update, state_count

CASE_DURATION = 0.06
"""The seconds spent timing one benchmark case.

The time is split into three rounds, and the fastest round is reported.
"""

MATMUL_SHAPES: tuple[tuple[int, int, int], ...] = (
    (128, 512, 784),
    (128, 512, 512),
    (512, 512, 512),
)
"""(M, N, K) of the benchmarked matrix multiplications."""


@dataclass(frozen=True)
class Measurement:
    """The result of one microbenchmark.

    Attributes:
        family: Kernel family, e.g. "matmul".
        case: The variant and shape that was timed.
        value: Throughput or latency, in `unit`.
        unit: "GFLOP/s", "GB/s" or "µs".
    """

    family: str
    case: str
    value: float
    unit: str

    def __str__(self) -> str:
        return f"{self.family} {self.case}: {self.value:.3g} {self.unit}"


def measure(engine: Engine) -> Iterator[Measurement]:
    """Benchmark kernel launches, matmuls, reductions, copies, losses and optimizers.

    Args:
        engine: The engine to benchmark.

    Yields:
        One result per case. GB/s counts each byte that a case must read or write once.
    """
    yield from _launches(engine)
    yield from _matmuls(engine)
    yield from _elementwise(engine)
    yield from _losses(engine)
    yield from _optimizers(engine)


def measure_layers(engine: Engine) -> Iterator[Measurement]:
    """Benchmark convolution, attention, layer normalization and softmax; see `measure`."""

    def rate(family: str, case: str, amount: float, unit: str, *call: Any) -> Measurement:
        seconds = _time_per_call(engine, partial(call[0], *call[1:]))
        return Measurement(family, case, amount * 1e-9 / seconds, unit)

    x, y = (_random_array(engine, (16, 64, 32, 32), seed) for seed in (1, 2))
    weights = _random_array(engine, (64, 64, 3, 3), 3)
    window = SlidingWindow((3, 3), padding=(1, 1))
    for case, *call in (
        ("forward", engine.convolve, x, weights, y),
        ("backward data", engine.convolve_backward_data, y, weights, x),
        ("backward filter", engine.convolve_backward_filter, x, y, weights),
    ):
        yield rate("conv 3x3", case, 2 * x.size * 64 * 9, "GFLOP/s", *call, window)
    batch = 16
    steps = 128
    heads = 4
    width = 256
    qkv, grad_qkv = (_random_array(engine, (batch, steps, 3 * width), seed) for seed in (1, 2))
    out = engine.empty((batch, steps, width))
    arrays = qkv, out, engine.empty((attention.attention_saved_size(batch, steps, heads),))
    forward = partial(attention.attention, engine, heads=heads, causal=False)
    backward = partial(attention.attention_gradient, engine, heads=heads, causal=False)
    flops = 4 * out.size * steps
    yield rate("attention", "forward", flops, "GFLOP/s", forward, *arrays)
    yield rate("attention", "backward", 2 * flops, "GFLOP/s", backward, out, *arrays, grad_qkv)
    x, y = (array.view(0, (4096, width)) for array in (x, y))
    gain = weights.view(0, (width,))
    moments = engine.empty((2, 4096))
    normalize = layer_norm.layer_norm, engine, x, gain, gain, y, moments
    yield rate("rows", "layer_norm", 8 * x.size, "GB/s", *normalize)
    yield rate("rows", "softmax", 8 * x.size, "GB/s", activations.softmax, engine, x, y)


def _time_per_call(engine: Engine, run: Callable[[], object]) -> float:
    """Return seconds per call in the fastest of three rounds, synchronizing once per round."""
    run()
    engine.wait()
    start = time.perf_counter()
    run()
    engine.wait()
    single = max(time.perf_counter() - start, 1e-6)
    count = max(1, min(1000, int(CASE_DURATION / 3 / single)))
    best = float("inf")
    for _ in range(3):
        start = time.perf_counter()
        for _ in range(count):
            run()
        engine.wait()
        best = min(best, (time.perf_counter() - start) / count)
    return best


def _random_array(engine: Engine, shape: tuple[int, ...], seed: int) -> Array:
    array = engine.empty(shape)
    engine.upload(array, np.random.default_rng(seed).random(shape, np.float32))
    engine.wait()
    return array


def _launches(engine: Engine) -> Iterator[Measurement]:
    scalar = _random_array(engine, (1, 1), 1)
    out = engine.empty((1,))

    def run() -> None:
        reductions.column_sum(engine, scalar, out)

    def run_and_wait() -> None:
        run()
        engine.wait()

    yield Measurement("launch", "pipelined", _time_per_call(engine, run) * 1e6, "µs")
    yield Measurement("launch", "with a wait", _time_per_call(engine, run_and_wait) * 1e6, "µs")


def _matmuls(engine: Engine) -> Iterator[Measurement]:
    layouts: tuple[GemmLayout, ...] = ("nn", "tn", "nt")
    for layout in layouts:
        for m, n, k in MATMUL_SHAPES:
            a = _random_array(engine, (k, m) if layout == "tn" else (m, k), 1)
            b = _random_array(engine, (n, k) if layout == "nt" else (k, n), 2)
            out = engine.empty((m, n))
            run = partial(engine.matmul, a, b, out, layout=layout)
            rate = 2e-9 * m * n * k / _time_per_call(engine, run)
            yield Measurement("matmul", f"{layout}/{m}x{n}x{k}", rate, "GFLOP/s")


def _elementwise(engine: Engine) -> Iterator[Measurement]:
    rows = 1024
    columns = 1024
    a = _random_array(engine, (rows, columns), 1)
    out = engine.empty((columns,))
    host = np.zeros((rows, columns), np.float32)
    gigabytes = rows * columns * 4e-9
    cases: dict[str, Callable[[], None]] = {
        "column_sum": lambda: reductions.column_sum(engine, a, out),
        "upload": lambda: engine.upload(a, host),
        "download": lambda: engine.download(a, host),
    }
    for case, run in cases.items():
        yield Measurement("elementwise", case, gigabytes / _time_per_call(engine, run), "GB/s")


def _losses(engine: Engine) -> Iterator[Measurement]:
    rows = 4096
    columns = 10
    output, targets = (_random_array(engine, (rows, columns), seed) for seed in (1, 2))
    grad_output = engine.empty((rows, columns))
    stats = engine.empty((2,))
    labels = engine.empty((rows,), np.int32)
    engine.upload(labels, np.arange(rows, dtype=np.int32) % columns)
    matrix = rows * columns * 4e-9
    work = losses.workspace(engine, rows)
    cases = (
        (losses.softmax_cross_entropy, labels, 2 * matrix),
        (losses.mean_squared_error, targets, 3 * matrix),
    )
    for loss, target, gigabytes_moved in cases:
        run = partial(loss, engine, output, target, grad_output, stats, work)
        rate = gigabytes_moved / _time_per_call(engine, run)
        yield Measurement("loss", loss.operation.name, rate, "GB/s")


def _optimizers(engine: Engine) -> Iterator[Measurement]:
    size = 1 << 20
    for name in ("sgd", "momentum", "adam"):
        runner = OptimizerRunner(engine, OptimizerSpec(name))
        arrays = np.zeros((2 + state_count(name), size), np.float32)
        weights, gradient, *state = arrays
        update = Update(weights, weights, tuple(state), gradient, 1.0, 0.001, 1, bounded=True)
        seconds = _time_per_call(engine, partial(runner.apply, [update]))
        gigabytes_moved = (3 + 2 * len(state)) * size * 4e-9
        yield Measurement("optimizer", f"{name}/{size}", gigabytes_moved / seconds, "GB/s")

"""Benchmarks forward and backward convolutions against PyTorch and JAX."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine, Replay
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop
from scripts.benchmarks.suites.kernels import jax_baseline, torch_baseline
from scripts.benchmarks.suites.kernels.comparison import compare_kernels, engine_role
from scripts.benchmarks.suites.kernels.problems import Convolution, checksum

BASELINES = ("torch", "jax")
"""`torch.compile` is omitted: for a single convolution it calls the same kernel as eager mode."""
BATCHES = (32, 128)
LAYERS: dict[str, dict[str, Any]] = {
    "lenet1-1x28x28-20x5x5": {"x": (1, 28, 28), "filters": 20, "size": 5, "padding": 0},
    "lenet2-20x12x12-50x5x5": {"x": (20, 12, 12), "filters": 50, "size": 5, "padding": 0},
    "64x32x32-64x3x3": {"x": (64, 32, 32), "filters": 64, "size": 3, "padding": 1},
}


def cases(quick: bool) -> list[Case]:
    """Return the convolution cases; a network's first layer needs no input gradient."""
    found = []
    for name, layer in list(LAYERS.items())[: 1 if quick else None]:
        channels, *plane = layer["x"]
        size = layer["size"]
        filters = layer["filters"]
        out_size = [extent + 2 * layer["padding"] - size + 1 for extent in plane]
        work = 2e-9 * filters * channels * size * size * out_size[0] * out_size[1]
        first = name.startswith("lenet1")
        for batch in BATCHES:
            params = {**layer, "batch": batch}
            passes = 1 if first else 2
            found += [
                Case(f"forward/{name}/batch{batch}", "GFLOP/s", work * batch, params),
                Case(
                    f"backward/{name}/batch{batch}",
                    "GFLOP/s",
                    work * batch * passes,
                    {**params, "backward": "weights" if first else "both"},
                ),
            ]
    return found


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every case."""
    await compare_kernels("conv", BASELINES, cases(settings.quick), settings, reporter)


SUITE = Suite(
    "conv",
    "convolutions forward and backward, vs. the faster of PyTorch and JAX",
    ("backward computes the weight and input gradients (first layer: only the weight gradient)",),
    run,
)


class Ours(LoopWorkload):
    """Convolutions on our engine, recorded once and replayed as in a training step."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._quick = quick

    async def prepare(self, *, backward: str | None = None, **params: Any) -> Prepared:
        """Upload the buffer sets to the device and warm up."""
        engine = self._engine
        problem = Convolution(**params)
        steps: list[Replay] = []
        results: list[list[Array]] = []
        for host in problem.sets:
            x, w, grad_output = (engine.empty(array.shape) for array in host)
            out, grad_x, grad_w = (engine.empty(s) for s in (problem.out, x.shape, w.shape))
            for device_array, host_array in zip((x, w, grad_output), host, strict=True):
                engine.upload(device_array, host_array)
            engine.wait()
            with engine.recording() as step:
                if backward is None:
                    engine.convolve(x, w, out, problem.window)
                else:
                    engine.convolve_backward_filter(x, grad_output, grad_w, problem.window)
                if backward == "both":
                    engine.convolve_backward_data(grad_output, w, grad_x, problem.window)
            steps.append(step)
            results.append(
                [out] if backward is None else [grad_w, grad_x][: 1 + (backward == "both")]
            )
        self.loop = TimingLoop(
            lambda number: steps[number](), len(steps), quick=self._quick, finish=engine.wait
        )
        found = [np.empty(array.shape, np.float32) for array in results[0]]
        for device_array, host_array in zip(results[0], found, strict=True):
            engine.download(device_array, host_array)
        engine.wait()
        return Prepared(checksum(*found))


ROLES = {
    "ours": engine_role(Ours),
    "torch": torch_baseline.convolve,
    "jax": jax_baseline.convolve,
}

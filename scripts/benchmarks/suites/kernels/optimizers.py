"""Benchmarks the fused optimizer kernels against their NumPy references."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import aligned
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update, state_count
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop, buffer_set_count
from scripts.benchmarks.suites.kernels.comparison import compare_kernels, engine_role
from scripts.benchmarks.suites.kernels.problems import checksum

Floats = npt.NDArray[np.float32]

OPTIMIZERS = ("sgd", "momentum", "adam")
SIZES = {
    "4KiB": 1 << 12,
    "64KiB": 1 << 16,
    "1MiB": 1 << 20,
    "8MiB": 1 << 23,
    "64MiB": 1 << 26,
}
"""Size of the weights, in bytes."""
LEARNING_RATE = 1e-4
SCALE = 1 / 128


def cases(quick: bool) -> list[Case]:
    """Return the cases, named optimizer/size. Throughput counts the minimum memory traffic."""
    sizes = ("64KiB",) if quick else tuple(SIZES)
    return [
        Case(
            f"{optimizer}/{size}",
            "GB/s",
            1e-9 * SIZES[size] * arrays_moved(optimizer),
            {"optimizer": optimizer, "size": SIZES[size] // 4},
        )
        for optimizer in OPTIMIZERS
        for size in sizes
    ]


def arrays_moved(optimizer: str) -> int:
    """Return the array transfers per update: read the gradient, read and write weights and state."""
    return 3 + 2 * state_count(optimizer)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every case."""
    await compare_kernels("optimizers", ["numpy"], cases(settings.quick), settings, reporter)


SUITE = Suite(
    "optimizers",
    "one optimizer update, as applied by a shard, vs. its NumPy reference",
    ("GB/s of minimum memory traffic",),
    run,
)


class UpdateArrays:
    """The weights, gradient and optimizer state of one update."""

    def __init__(self, optimizer: str, size: int, source: np.random.Generator) -> None:
        self.weights, self.gradient, *state = (
            aligned(size) for _ in range(2 + state_count(optimizer))
        )
        self.weights[:] = source.random(size, np.float32)
        self.gradient[:] = source.random(size, np.float32) - np.float32(0.5)
        for slot in state:
            slot[:] = 0
        self.state = tuple(state)
        self.step = 0
        self.bounded = True

    def update(self) -> Update:
        """Return the arguments of the next in-place update."""
        self.step += 1
        return Update(
            weights=self.weights,
            out=self.weights,
            state=self.state,
            gradient=self.gradient,
            scale=SCALE,
            rate=LEARNING_RATE,
            step=self.step,
            bounded=self.bounded,
        )


class Updates(LoopWorkload):
    """Updates through `OptimizerRunner`, as on a shard."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._quick = quick

    async def prepare(self, optimizer: str, size: int) -> Prepared:
        """Create the buffer sets and warm up; the result is the L1 norm of two updates."""
        runner = OptimizerRunner(self._engine, OptimizerSpec(optimizer))
        source = np.random.default_rng(1)
        count = buffer_set_count(4 * size * (2 + state_count(optimizer)))
        sets = [UpdateArrays(optimizer, size, source) for _ in range(count)]

        def apply(number: int) -> None:
            sets[number].bounded = runner.apply([sets[number].update()])

        before = sets[0].weights.copy()
        apply(0)
        apply(0)
        result = checksum(sets[0].weights - before)
        self.loop = TimingLoop(apply, count, quick=self._quick)
        return Prepared(result)


ROLES = {"ours": engine_role(Updates), "numpy": engine_role(Updates, "numpy")}

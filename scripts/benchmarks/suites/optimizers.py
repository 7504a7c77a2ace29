"""Benchmarks the fused optimizer kernels against plain NumPy expressions."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import aligned
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update, state_count
from paramserver_kernels.reference.optimizer import ReferenceOptimizer
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.processes import spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop, buffer_set_count
from scripts.benchmarks.suites.engine import engine_role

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
    """Measure every optimizer at every size."""
    async with (
        spawn("optimizers", "ours", settings, ours=True) as ours,
        spawn("optimizers", "numpy", settings, ours=False) as other,
    ):
        await wait_all_started(ours, other)
        reporter.note(f"ours: {ours.description}")
        reporter.note(f"baseline: {other.description}")
        updates = cases(settings.quick)
        await compare(reporter, "optimizers", updates, ours, {"numpy": other}, settings.rounds)


SUITE = Suite(
    "optimizers",
    "one optimizer update, as applied by a shard, vs. plain NumPy",
    ("GB/s of minimum memory traffic; also shown: our NumPy reference and a memcpy",),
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


def create_sets(optimizer: str, size: int) -> list[UpdateArrays]:
    """Return deterministic random buffer sets."""
    source = np.random.default_rng(1)
    count = buffer_set_count(4 * size * (2 + state_count(optimizer)))
    return [UpdateArrays(optimizer, size, source) for _ in range(count)]


def checksum_two_updates(sets: list[UpdateArrays], apply: Callable[[UpdateArrays], None]) -> float:
    """Update the first buffer set twice, and return the L1 norm of the weight change."""
    before = sets[0].weights.copy()
    apply(sets[0])
    apply(sets[0])
    return float(np.abs(sets[0].weights - before).sum(dtype=np.float64))


class Ours(LoopWorkload):
    """Updates through `OptimizerRunner`, as on a shard."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._runners = {
            optimizer: OptimizerRunner(engine, OptimizerSpec(optimizer)) for optimizer in OPTIMIZERS
        }
        self._quick = quick

    async def prepare(self, optimizer: str, size: int) -> Prepared:
        """Create the buffer sets and warm up."""
        sets, runner = create_sets(optimizer, size), self._runners[optimizer]

        def apply(arrays: UpdateArrays) -> None:
            arrays.bounded = runner.apply([arrays.update()])

        result = checksum_two_updates(sets, apply)
        self.loop = TimingLoop(lambda number: apply(sets[number]), len(sets), quick=self._quick)
        return Prepared(result)


class Numpy:
    """Baselines: plain NumPy expressions, our NumPy reference, and a memcpy of as many bytes."""

    def __init__(self, *, quick: bool) -> None:
        self._quick = quick

    async def prepare(self, optimizer: str, size: int) -> Prepared:
        """Create the buffer sets and warm up."""
        sets, reference, plain = (
            create_sets(optimizer, size),
            ReferenceOptimizer(OptimizerSpec(optimizer)),
            NUMPY_OPTIMIZERS[optimizer],
        )
        result = checksum_two_updates(sets, plain)
        # Size the copy so that its memory traffic equals that of the update.
        half = arrays_moved(optimizer) * size // 2
        source = [np.ones(half, np.float32) for _ in range(buffer_set_count(8 * half))]
        target = [np.zeros(half, np.float32) for _ in source]
        self.loop = TimingLoop(lambda number: plain(sets[number]), len(sets), quick=self._quick)
        self._reference = TimingLoop(
            lambda number: reference.apply(sets[number].update()), len(sets), quick=self._quick
        )
        self._copy = TimingLoop(
            lambda number: np.copyto(target[number], source[number]),
            len(source),
            quick=self._quick,
        )
        return Prepared(result, threads=1)

    async def measure(self) -> dict[str, float]:
        """Time the plain expressions, the reference and the copy."""
        return {
            "seconds": self.loop.seconds(),
            "reference": self._reference.seconds(),
            "copy": self._copy.seconds(),
        }


def plain_sgd(arrays: UpdateArrays) -> None:
    """Apply one SGD update in plain NumPy."""
    arrays.weights -= np.float32(LEARNING_RATE * SCALE) * arrays.gradient


def plain_momentum(arrays: UpdateArrays) -> None:
    """Apply one update of SGD with momentum in plain NumPy."""
    velocity = arrays.state[0]
    velocity *= np.float32(0.9)
    velocity += np.float32(SCALE) * arrays.gradient
    arrays.weights -= np.float32(LEARNING_RATE) * velocity


def plain_adam(arrays: UpdateArrays) -> None:
    """Apply one Adam update (Kingma and Ba 2015) in plain NumPy."""
    arrays.step += 1
    mean, square = arrays.state
    gradient = np.float32(SCALE) * arrays.gradient
    mean *= np.float32(0.9)
    mean += np.float32(0.1) * gradient
    square *= np.float32(0.999)
    square += np.float32(0.001) * gradient * gradient
    rate = np.float32(LEARNING_RATE / (1 - 0.9**arrays.step))
    correction = np.float32((1 - 0.999**arrays.step) ** -0.5)
    arrays.weights -= rate * mean / (correction * np.sqrt(square) + np.float32(1e-8))


NUMPY_OPTIMIZERS: dict[str, Callable[[UpdateArrays], None]] = {
    "sgd": plain_sgd,
    "momentum": plain_momentum,
    "adam": plain_adam,
}


async def numpy_role(channel: ParentChannel) -> None:
    """Run the NumPy baseline."""
    description = f"numpy {np.__version__}, single-threaded"
    await channel.serve_requests(description, Numpy(quick=channel.settings["quick"]))


ROLES = {"ours": engine_role(Ours), "numpy": numpy_role}

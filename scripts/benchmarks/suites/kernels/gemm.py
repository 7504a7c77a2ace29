"""Benchmarks matrix multiplication (GEMM) against NumPy's BLAS."""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.arrays import Array, GemmLayout
from paramserver_kernels.engine.interface import Engine, Replay
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import TimingLoop
from scripts.benchmarks.suites.kernels import numpy_baseline
from scripts.benchmarks.suites.kernels.comparison import compare_kernels, engine_role
from scripts.benchmarks.suites.kernels.problems import checksum, factors

ROWS = (32, 128, 512)
LAYERS = (
    (64, 64),
    (784, 500),
    (784, 512),
    (512, 512),
    (784, 1000),
    (784, 2048),
    (2048, 2048),
)
"""(K, N) dimensions of typical dense layers."""
SQUARES = (256, 512, 1024, 2048)
FORMS: tuple[GemmLayout, ...] = ("nn", "tn", "nt")


def cases(quick: bool) -> list[Case]:
    """Return the GEMM cases, named transpose/MxNxK."""
    if quick:
        return [_case("nn", 32, 64, 64), _case("tn", 32, 500, 784), _case("nt", 128, 512, 784)]
    products = [
        *((form, m, n, k) for form in FORMS for k, n in LAYERS for m in ROWS),
        *(("nn", size, size, size) for size in SQUARES),
    ]
    return [_case(*product) for product in dict.fromkeys(products)]


def _case(form: str, m: int, n: int, k: int) -> Case:
    params = {"form": form, "m": m, "n": n, "k": k}
    return Case(f"{form}/{m}x{n}x{k}", "GFLOP/s", 2e-9 * m * n * k, params)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every case."""
    await compare_kernels("gemm", ["numpy"], cases(settings.quick), settings, reporter)


SUITE = Suite(
    "gemm",
    "float32 matrix multiplication, vs. NumPy's BLAS at its fastest thread count",
    (
        "includes packing; cycles through up to 16 inputs; one sync per round (`with wait`: per run)",
        "our kernels are recorded once and replayed, as in a training step",
    ),
    run,
)


class Ours:
    """Matrix multiplication on our engine."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._quick = quick

    async def prepare(self, form: GemmLayout, m: int, n: int, k: int) -> Prepared:
        """Upload the input matrices to the device and warm up."""
        engine = self._engine
        sets: list[tuple[Array, Array, Array]] = []
        products: list[Replay] = []
        for a, b in factors(form, m, n, k):
            on_device = engine.empty(a.shape), engine.empty(b.shape), engine.empty((m, n))
            engine.upload(on_device[0], a)
            engine.upload(on_device[1], b)
            engine.wait()
            sets.append(on_device)
            with engine.recording() as product:
                engine.matmul(*on_device, layout=form)
            products.append(product)

        def multiply(number: int) -> None:
            products[number]()

        self.loop = TimingLoop(multiply, len(sets), quick=self._quick, finish=engine.wait)
        result = np.empty((m, n), np.float32)
        engine.download(sets[0][2], result)
        engine.wait()
        return Prepared(checksum(result))

    async def measure(self) -> dict[str, float]:
        """Time one round with a single synchronization, and one that synchronizes after each run."""
        return {
            "seconds": self.loop.seconds(),
            "with_wait": self.loop.seconds(wait_each=True),
        }


ROLES = {"ours": engine_role(Ours), "numpy": numpy_baseline.multiply}

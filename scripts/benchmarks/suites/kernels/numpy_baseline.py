"""The NumPy baseline for matrix multiplication."""

from __future__ import annotations

from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.timing import (
    LoopWorkload,
    TimingLoop,
    Variant,
    select_fastest,
    thread_counts,
)
from scripts.benchmarks.suites.kernels.problems import checksum, factors


class Blas:
    """Describes the BLAS library that NumPy uses, and controls its thread count."""

    def __init__(self) -> None:
        libraries = ThreadpoolController().select(user_api="blas").lib_controllers
        # Other packages may have loaded their own BLAS libraries.
        self._library: Any = next(
            (library for library in libraries if "numpy" in library.filepath),
            next(iter(libraries), None),
        )
        self.description = f"numpy {np.__version__} with {self._describe()}"

    def _describe(self) -> str:
        if self._library is None:
            built: Any = np.show_config(mode="dicts")["Build Dependencies"]["blas"]
            return f"{built['name']} {built['version']}"
        info = self._library.info()
        kernel = info.get("architecture")
        suffix = f" for {kernel}" if kernel else ""
        return f"{info['internal_api']} {info['version']}{suffix}"

    def variants(self, cores: int) -> list[Variant]:
        """Return the thread counts to try, or only the default if it cannot be changed."""
        return (
            [Variant()]
            if self._library is None
            else [Variant(count) for count in thread_counts(cores)]
        )

    def apply(self, variant: Variant) -> None:
        """Set the thread count of a variant."""
        if variant.threads is not None:
            self._library.set_num_threads(variant.threads)


class Product(LoopWorkload):
    """Matrix multiplication in NumPy, with the fastest BLAS thread count for each case."""

    def __init__(self, blas: Blas, *, cores: int, quick: bool) -> None:
        self._blas = blas
        self._cores = cores
        self._quick = quick

    async def prepare(self, form: str, m: int, n: int, k: int) -> Prepared:
        """Create the input matrices and select the fastest thread count."""
        sets = [
            (a.T if form == "tn" else a, b.T if form == "nt" else b, np.empty((m, n), np.float32))
            for a, b in factors(form, m, n, k)
        ]

        def multiply(number: int) -> None:
            a, b, out = sets[number]
            np.matmul(a, b, out=out)

        def build_loop(variant: Variant) -> TimingLoop:
            self._blas.apply(variant)
            return TimingLoop(multiply, len(sets), quick=self._quick)

        variant, self.loop = select_fastest(self._blas.variants(self._cores), build_loop)
        return Prepared(checksum(sets[0][2]), threads=variant.threads)


async def multiply(channel: ParentChannel) -> None:
    """Run the NumPy baseline of the ``gemm`` suite."""
    blas = Blas()
    await channel.serve_requests(blas.description, Product(blas, **channel.tuning_args))

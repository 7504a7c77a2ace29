"""NumPy baselines for matrix multiplication, convolutions and training steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

from paramserver_kernels.reference import matmul_conv as reference
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop
from scripts.benchmarks.harness.tuning import Variant, select_fastest, thread_counts
from scripts.benchmarks.suites.networks import (
    CHECKED_STEP,
    LEARNING_RATE,
    build_model,
    initial_tensors,
    minibatches,
)
from scripts.benchmarks.suites.problems import Convolution, checksum, factors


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


class NumpyWorkload(LoopWorkload):
    """Base class for NumPy workloads, which use the fastest BLAS thread count for each case."""

    def __init__(self, blas: Blas, *, cores: int, quick: bool) -> None:
        self._blas = blas
        self._cores = cores
        self._quick = quick

    def tune(self, run: Callable[[int], object], sets: int) -> Variant:
        """Select the fastest thread count for ``run``, set ``self.loop``, and return the variant."""

        def build_loop(variant: Variant) -> TimingLoop:
            self._blas.apply(variant)
            return TimingLoop(run, sets, quick=self._quick)

        variant, self.loop = select_fastest(self._blas.variants(self._cores), build_loop)
        return variant


class Product(NumpyWorkload):
    """Matrix multiplication in NumPy."""

    async def prepare(self, form: str, m: int, n: int, k: int) -> Prepared:
        """Create the input matrices and select the fastest thread count."""
        sets = [
            (a.T if form == "tn" else a, b.T if form == "nt" else b, np.empty((m, n), np.float32))
            for a, b in factors(form, m, n, k)
        ]

        def multiply(number: int) -> None:
            a, b, out = sets[number]
            np.matmul(a, b, out=out)

        variant = self.tune(multiply, len(sets))
        return Prepared(checksum(sets[0][2]), threads=variant.threads)


class Convolve(NumpyWorkload):
    """Convolutions with our NumPy reference implementation."""

    async def prepare(self, *, backward: str | None = None, **params: Any) -> Prepared:
        """Create the buffer sets and select the fastest thread count."""
        problem = Convolution(**params)
        x, w, _ = problem.sets[0]
        out, grad_x, grad_w = np.empty(problem.out, np.float32), np.empty_like(x), np.empty_like(w)

        def step(number: int) -> None:
            x, w, grad_output = problem.sets[number]
            if backward is None:
                reference.convolve(x, w, out, problem.window)
            else:
                reference.convolve_backward_filter(x, grad_output, grad_w, problem.window)
            if backward == "both":
                reference.convolve_backward_data(grad_output, w, grad_x, problem.window)

        variant = self.tune(step, len(problem.sets))
        step(0)
        results = [out] if backward is None else [grad_w, grad_x][: 1 + (backward == "both")]
        return Prepared(checksum(*results), threads=variant.threads)


class Step(NumpyWorkload):
    """Training steps of an MLP in plain NumPy."""

    async def prepare(self, network: str, batch: int) -> Prepared:
        """Build the network and the minibatches, and select the fastest thread count."""
        model = build_model(network)
        data, tensors = minibatches(model, batch), initial_tensors(model)
        weights, biases = tensors[0::2], tensors[1::2]

        def step(number: int) -> float:
            x, y = data[number]
            values = [x]
            for weight, bias in zip(weights[:-1], biases[:-1], strict=True):
                values.append(np.maximum(values[-1] @ weight + bias, 0))
            logits = values[-1] @ weights[-1] + biases[-1]
            logits -= logits.max(axis=1, keepdims=True)
            grad_output = np.exp(logits)
            sums = grad_output.sum(axis=1, keepdims=True)
            rows = np.arange(batch)
            loss = float(np.mean(np.log(sums[:, 0]) - logits[rows, y]))
            grad_output /= sums
            grad_output[rows, y] -= 1
            grad_output /= batch
            for index in range(len(weights) - 1, -1, -1):
                grad_weight, grad_bias = values[index].T @ grad_output, grad_output.sum(axis=0)
                if index:
                    grad_output = grad_output @ weights[index].T * (values[index] > 0)
                weights[index] -= LEARNING_RATE * grad_weight
                biases[index] -= LEARNING_RATE * grad_bias
            return loss

        losses = [step(number) for number in range(CHECKED_STEP + 1)]
        variant = self.tune(step, len(data))
        return Prepared(losses[-1], threads=variant.threads)


async def multiply(channel: ParentChannel) -> None:
    """Run the NumPy baseline of the ``gemm`` suite."""
    blas = Blas()
    await channel.serve_requests(blas.description, Product(blas, **channel.tuning_args))


async def convolve(channel: ParentChannel) -> None:
    """Run the NumPy baseline of the ``conv`` suite."""
    blas = Blas()
    description = f"the numpy reference, {blas.description}"
    await channel.serve_requests(description, Convolve(blas, **channel.tuning_args))


async def step(channel: ParentChannel) -> None:
    """Run the NumPy baseline of the ``step`` suite."""
    blas = Blas()
    await channel.serve_requests(blas.description, Step(blas, **channel.tuning_args))

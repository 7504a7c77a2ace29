"""Benchmarks the dense gradient of an embedding table against PyTorch."""

from __future__ import annotations

from itertools import product
from typing import Any

import numpy as np

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.embedding import embedding_gradient
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import (
    LoopWorkload,
    TimingLoop,
    Variant,
    select_fastest,
    thread_counts,
)
from scripts.benchmarks.suites.kernels.comparison import compare_kernels, engine_role
from scripts.benchmarks.suites.kernels.problems import checksum
from scripts.benchmarks.suites.kernels.torch_baseline import Torch

ROWS = 50_000
COLUMNS = 256
TOKENS = 8192
CASE = Case(f"gradient/{ROWS}x{COLUMNS}/tokens{TOKENS}", "ms", target=0.5)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the case."""
    await compare_kernels("embedding", ["torch"], [CASE], settings, reporter)


SUITE = Suite(
    "embedding",
    "the dense gradient of an embedding table, vs. PyTorch",
    ("PyTorch uses the faster of autograd's operator and index_add_ into a table that it reuses",),
    run,
)


def inputs() -> tuple[np.ndarray, np.ndarray]:
    """Return uniformly random IDs [TOKENS], and the gradient [TOKENS, COLUMNS] of their rows."""
    rng = np.random.default_rng(1)
    return rng.integers(0, ROWS, TOKENS), rng.standard_normal((TOKENS, COLUMNS), np.float32)


class Ours(LoopWorkload):
    """The gradient on our engine."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._quick = quick

    async def prepare(self) -> Prepared:
        """Upload the inputs and warm up."""
        engine = self._engine
        hosts = [array.astype(np.float32) for array in inputs()]
        found = np.empty((ROWS, COLUMNS), np.float32)
        ids, grad_output, grad_table = (engine.empty(host.shape) for host in (*hosts, found))
        for array, host in zip((ids, grad_output), hosts, strict=True):
            engine.upload(array, host)

        def step(_: int) -> None:
            embedding_gradient(engine, grad_output, ids, grad_table)

        self.loop = TimingLoop(step, 1, quick=self._quick, finish=engine.wait)
        engine.download(grad_table, found)
        engine.wait()
        return Prepared(checksum(found))


class Baseline(LoopWorkload):
    """The gradient in PyTorch. Autograd's operator allocates a table for each call."""

    def __init__(self, torch: Torch, *, cores: int, quick: bool) -> None:
        self._torch = torch
        self._cores = cores
        self._quick = quick

    async def prepare(self) -> Prepared:
        """Select the fastest variant."""
        torch = self._torch.api
        ids, grad_output = map(torch.from_numpy, inputs())
        table = torch.empty(ROWS, COLUMNS)
        backward = torch.ops.aten.embedding_dense_backward
        steps: dict[str, Any] = {
            "autograd": lambda _: backward(grad_output, ids, ROWS, -1, False),
            "index_add_": lambda _: table.zero_().index_add_(0, ids, grad_output),
        }

        def build_loop(variant: Variant) -> TimingLoop:
            self._torch.apply(variant)
            return TimingLoop(steps[variant.layout], 1, quick=self._quick)

        variants = [Variant(*pair) for pair in product(thread_counts(self._cores), steps)]
        best, self.loop = select_fastest(variants, build_loop)
        return Prepared(checksum(steps[best.layout](0).numpy()), best.layout, best.threads)


async def baseline(channel: ParentChannel) -> None:
    """Run the PyTorch baseline."""
    torch = Torch()
    await channel.serve_requests(torch.description, Baseline(torch, **channel.tuning_args))


ROLES = {"ours": engine_role(Ours), "torch": baseline}

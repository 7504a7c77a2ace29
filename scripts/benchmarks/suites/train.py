"""Benchmarks end-to-end training against PyTorch DDP."""

from __future__ import annotations

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.ddp import Ranks, rank_role
from scripts.benchmarks.suites.jobs import PEERS, SGD, Job, prepare_jobs, set_options
from scripts.benchmarks.suites.steady_run import PERIODS, SteadyRun

ROUNDS = 3
LARGE_LAYERS = [*[{"units": 3968, "activation": "relu"}] * 4, {"units": 10}]
"""An MLP with 50.4 million parameters on MNIST."""

Variation = tuple[str, float, dict[str, int]]
"""A case's name, its target against DDP, and the cluster settings that only our side has."""


def workloads(mnist: Job, lenet: Job, transformer: Job) -> list[tuple[Job, list[Variation]]]:
    """Return what both sides train, each with the cases that are compared against it."""
    mlp = "784-512-512-10/batch128"
    return [
        (
            mnist.with_keys(SGD),
            [(mlp, 1.6, {}), (f"{mlp}/one-replica", 1.8, {"cluster.replicas": 1})],
        ),
        (lenet, [("lenet/batch54", 1.1, {})]),
        (transformer, [("transformer/batch12", 1.1, {})]),
        (mnist.with_keys({"model.layers": LARGE_LAYERS}), [("mlp-50M/batch128", 1.2, {})]),
    ]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the training throughput of our system and of the baseline."""
    if not is_installed("torch", reporter):
        return
    reporter.note(f"our runs are {PERIODS.under(settings)}")
    async with Children("train", settings) as children:
        directory = Path(children.enter_context(TemporaryDirectory(prefix="bench-")))
        selected = workloads(*prepare_jobs(directory, settings, reporter))
        options: dict[str, Any] = {
            "rendezvous": f"file://{directory}/rendezvous",
            "compile": settings.torch_compile and not settings.quick,
        }
        ranks = (
            children.start("rank", ours=False, cores=(core,), rank=rank, **options)
            for rank, core in enumerate(settings.pair)
        )
        ddp = Ranks(await asyncio.gather(*ranks))
        reporter.note(f"baseline: {ddp.description}, {PEERS} processes of 1 thread")
        for job, variations in selected[:1] if settings.quick else selected:
            params = {"recipe": job.recipe, "options": set_options(job.overrides)}
            pairings = [
                Pairing(
                    Case(name, "examples/s", 1.0, params, target),
                    SteadyRun(
                        settings, settings.pair, job.with_keys({"cluster.peers": PEERS, **keys})
                    ),
                    "torch DDP",
                    ddp,
                )
                for name, target, keys in variations
            ]
            await compare_pairings(reporter, "train", pairings, settings.rounds_or(ROUNDS, quick=1))


SUITE = Suite(
    "train",
    "`paramserver train` with two peers, excluding startup, vs. PyTorch DDP",
    (
        "BSP; the batch is global; SGD for the small MLP, Adam for the large, else as in the recipe",
        "DDP: Gloo, fused optimizer, bucket views, static graph; the faster of eager and compiled",
    ),
    run,
)

ROLES = {"rank": rank_role}

"""Benchmarks end-to-end training against PyTorch DDP, or else against a single peer."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from scripts.benchmarks.harness.comparison import Contender, Pairing, compare_pairings
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.ddp import Ranks, rank_role
from scripts.benchmarks.suites.networks import LEARNING_RATE
from scripts.benchmarks.suites.steady_run import PERIODS, Job, SteadyRun, prepare_jobs
from scripts.benchmarks.suites.training_run import BATCH, NETWORK, PEERS, set_options

ROUNDS = 3
LARGE_LAYERS = [*[{"units": 3968, "activation": "relu"}] * 4, {"units": 10}]
"""An MLP with 50.4 million parameters on MNIST."""

Variation = tuple[str, float, dict[str, int]]
"""A case's name, its target against DDP, and the cluster settings that only our side has."""


def workloads(mnist: Job, lenet: Job, transformer: Job) -> list[tuple[Job, list[Variation]]]:
    """Return what both sides train, each with the cases that are compared against it."""
    mlp = f"{NETWORK}/batch{BATCH}"
    sgd = {"train.optimizer": "sgd", "train.learning_rate": LEARNING_RATE}
    return [
        (
            mnist.with_keys(sgd),
            [(mlp, 1.5, {}), (f"{mlp}/one-replica", 1.8, {"cluster.replicas": 1})],
        ),
        (lenet, [("lenet/batch54", 1.1, {})]),
        (transformer, [("transformer/batch12", 1.1, {})]),
        (mnist.with_keys({"model.layers": LARGE_LAYERS}), [(f"mlp-50M/batch{BATCH}", 1.1, {})]),
    ]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the training throughput of our system and of the baseline."""
    cores = tuple(dict.fromkeys(settings.pair))
    reporter.note(f"all processes on cores {', '.join(str(core) for core in cores)}")
    reporter.note(f"our runs are {PERIODS.under(settings)}")
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")))
        selected = workloads(*prepare_jobs(directory, settings, reporter))
        ddp = None
        if is_installed("torch", reporter):
            ddp = await _start_ranks(stack, directory, settings)
            reporter.note(f"baseline: {ddp.description}")

        def train(job: Job, keys: dict[str, int]) -> Contender:
            return SteadyRun(directory, settings, cores, job.with_keys(keys))

        for job, variations in selected[:1] if settings.quick else selected:
            params = {"recipe": job.recipe, "options": set_options(job.overrides)}
            other = ddp or train(job, {"cluster.peers": 1})
            pairings = [
                Pairing(
                    Case(name, "examples/s", 1.0, params, target if ddp else None),
                    train(job, {"cluster.peers": PEERS, **keys}),
                    "torch DDP" if ddp else "one peer",
                    other,
                )
                for name, target, keys in variations
            ]
            await compare_pairings(reporter, "train", pairings, settings.rounds_or(ROUNDS, quick=1))


async def _start_ranks(stack: AsyncExitStack, directory: Path, settings: Settings) -> Ranks:
    options: dict[str, Any] = {
        "rendezvous": f"file://{directory}/rendezvous",
        "compile": settings.torch_compile and not settings.quick,
    }
    processes = [
        await stack.enter_async_context(
            spawn("train", "rank", settings, ours=False, cores=(core,), rank=rank, **options)
        )
        for rank, core in enumerate(settings.pair)
    ]
    await wait_all_started(*processes)
    return Ranks(processes)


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

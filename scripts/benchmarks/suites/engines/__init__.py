"""Benchmarks training on Ray, Spark and Slurm. Each module contributes some rows."""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.engines import node_loss, throughput


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases."""
    await throughput.run(settings, reporter)
    await node_loss.run(settings, reporter)


SUITE = Suite(
    "engines",
    "training on Ray, Spark and Slurm vs. local peers; losing a node vs. Ray Train",
    ("every measurement starts its own engine on this machine, without a network",),
    run,
)

"""Benchmarks whether adding peers makes training faster. Each module contributes some rows."""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.scaling import emulated, frames, late_shard, real

PARTS = (
    real.run,
    emulated.run,
    late_shard.run,
    frames.run,
)
"""Each part starts its processes only if `Reporter.selects` one of its cases."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the cases of every part."""
    for part in PARTS:
        await part(settings, reporter)


SUITE = Suite(
    "scaling", "training with more peers vs. fewer, on real and emulated devices", (), run
)

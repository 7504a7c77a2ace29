"""Benchmarks training between hosts with a slow link.

settings       the link, the recipe keys of every case, and the targets
network        hosts as network namespaces, with shaped links
cluster        real peers and a driver on those hosts
runner         the runs that cases share
link_check     the rate and the round trip that a link achieves
traffic        traffic against quality
kills          the loss when workers are killed
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.base.wording import pluralize
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.slowlink import kills, link_check, traffic
from scripts.benchmarks.suites.slowlink.runner import Runner

TRAINING_PARTS = (traffic.run, kills.run)
"""The parts whose runs are in the journal."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the cases of every part."""
    with TemporaryDirectory(prefix="bench-") as directory:
        runner = Runner(settings, reporter, Path(directory))
        await link_check.run(settings, reporter)
        for training_part in TRAINING_PARTS:
            await training_part(runner)
    if reused := len(runner.journal.reused):
        reporter.note(f"{pluralize(reused, 'run')} reused from {settings.reuse}")


SUITE = Suite(
    "slowlink", "compression and asynchronous deltas between hosts with a slow link", (), run
)

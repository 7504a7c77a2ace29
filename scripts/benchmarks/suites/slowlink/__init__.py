"""Benchmarks training between hosts with a slow link. Each part contributes some rows.

settings     the link, and the recipe keys of every case
network      hosts as network namespaces, with shaped links
cluster      real peers and a driver on those hosts
link_check   the rate and round trip that a link achieves
"""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.slowlink import link_check

PARTS = (link_check.run,)
"""Each part starts its processes only if `Reporter.selects` one of its cases."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the cases of every part."""
    for part in PARTS:
        await part(settings, reporter)


SUITE = Suite("slowlink", "compression and DiLoCo between hosts with a slow link", (), run)

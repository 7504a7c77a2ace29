"""Benchmarks the goodput of push and pull over TLS, against a blocking TLS socket."""

from __future__ import annotations

import secrets
from dataclasses import replace

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites import wire

TARGET = 0.85


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the transfers of `wire` that do not wait for an optimizer."""
    cases = [
        replace(case, target=TARGET)
        for case in wire.cases(settings.quick)
        if case.params["kind"] != "applied"
    ]
    await wire.measure(settings, reporter, "tls", cases, secrets.token_hex(32))


SUITE = Suite(
    "tls",
    "pushes and pulls as between machines, vs. a blocking TLS socket",
    (
        "received: BSP push until checked for NaN (of a closed step)",
        "sequential transfers between two processes; both use TLS 1.3 over loopback TCP",
    ),
    run,
)

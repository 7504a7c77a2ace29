"""Benchmarks whether adding peers makes training faster. Each module contributes some rows."""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter as Reporter
from scripts.benchmarks.harness.suite import Settings as Settings
from scripts.benchmarks.harness.suite import Suite, in_turn
from scripts.benchmarks.suites.scaling import emulated, late_shard, real

SUITE = Suite(
    "scaling",
    "training with more peers vs. fewer, on real and emulated devices",
    (),
    in_turn(real.run, emulated.run, late_shard.run),
)

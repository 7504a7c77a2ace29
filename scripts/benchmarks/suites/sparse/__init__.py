"""Benchmarks sparse tables. Each module with a function ``run`` contributes some rows."""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter as Reporter
from scripts.benchmarks.harness.suite import Settings as Settings
from scripts.benchmarks.harness.suite import Suite, in_turn
from scripts.benchmarks.suites.cluster import client_role, shard_role
from scripts.benchmarks.suites.sparse import (
    clicks,
    redis_baseline,
    round_trip,
    throughput,
    torch_baseline,
    vowpal_baseline,
)
from scripts.benchmarks.suites.sparse.workload import BATCH, DIM, EXPONENT

SUITE = Suite(
    "sparse",
    "rows pulled and pushed, vs. Redis and PyTorch; click prediction, vs. Vowpal Wabbit",
    (
        f"a step pulls and pushes {BATCH:,} distinct ids (Zipf, exponent {EXPONENT}) of width {DIM}",
        "ours and PyTorch apply AdaGrad; Redis only returns and stores the rows (MGET and MSET)",
        "parquet: the client's peak memory in a round trip that starts from a single row group",
        "clicks: one pass from each side's cache; `command` adds startup, saving and testing",
    ),
    in_turn(throughput.run, round_trip.run, clicks.run),
)

ROLES = {
    "shard": shard_role,
    "ours": client_role(throughput.Ours),
    "round-trip": client_role(round_trip.RoundTrip),
    "redis": redis_baseline.role,
    "torch": torch_baseline.role,
    "vowpal": vowpal_baseline.role,
}

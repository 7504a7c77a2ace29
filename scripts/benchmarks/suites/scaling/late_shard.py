"""Measures what a shard that joins a running BSP run receives, and how long training pauses."""

from __future__ import annotations

import time
from itertools import pairwise
from statistics import median

from paramserver.cluster.map import ClusterMap
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.scaling.emulated import PERIODS, SHARDS, Cluster, Scenario
from scripts.benchmarks.suites.steady_run import Period

WEIGHTS = 24 << 20
"""The number of float32 weights: 101 MB in 24 slices, which three shards can share evenly."""
QUICK_WEIGHTS = 1 << 21
"""The number of weights with ``--quick``."""
PAUSE_BUDGET = 0.5
SHARE = Case("late-shard/share", "% of replicas", 100.0, target=1.0)
PAUSE = Case("late-shard/pause", "s", target=1.0)
LATE = "late"
MOVES_TIMEOUT = 100.0
"""Seconds after which the share is reported even if it is still too small."""


def share_of(cluster_map: ClusterMap, name: str) -> float:
    """Return the lower of a shard's fractions of the primaries and of the backups."""
    chains = [
        [member.name for member in chain.members]
        for chain in cluster_map.chains
        for _ in range(chain.slices if not chain.in_transition else 0)
    ]
    slices = sum(entry.slices for entry in cluster_map.tables.values())
    primaries = sum(chain[0] == name for chain in chains)
    return min(primaries, sum(name in chain[1:] for chain in chains)) / slices


async def run(settings: Settings, reporter: Reporter) -> None:
    """Add a third shard to a run, once."""
    if not reporter.selects(SHARE) and not reporter.selects(PAUSE):
        return
    weights = QUICK_WEIGHTS if settings.quick else WEIGHTS
    fair = 1 / (SHARDS + 1)
    periods = PERIODS.under(settings)
    async with Cluster(settings) as cluster:
        await cluster.provide(1)
        async with cluster.training(Scenario((1,), 1, weights=weights)) as training:
            await training.warm_up(periods.warmup)
            start = time.monotonic()
            await training.train_for(periods.window)
            launched = time.monotonic()
            await cluster.add_shard(LATE)
            joined = time.monotonic()
            slices = sum(entry.slices for entry in cluster.map.tables.values())
            await training.until(
                lambda: (
                    share_of(cluster.map, LATE) >= slices // (SHARDS + 1) / slices
                    or time.monotonic() - joined > MOVES_TIMEOUT
                ),
                "the moves",
            )
            seconds = time.monotonic() - joined
            await training.train_for(Period(1.0, 2))
            share = share_of(cluster.map, LATE)
    steps = [*pairwise(sorted(training.step_starts.values()))]
    usual = median(end - begin for begin, end in steps if start <= end and begin <= launched)
    longest = max(end - begin for begin, end in steps if end >= joined)
    pause = max(longest - usual, 1e-3)
    reporter.note(
        f"late-shard: {weights * 4 / 1e6:.0f} MB of weights, moved in {seconds:.1f} s; the pause is "
        f"the longest step meanwhile, less the {usual:.2f} s of a step before"
    )
    reporter.add_costs(SHARE, [1 / max(share, 1e-6)], [1 / fair], "even")
    reporter.add_costs(PAUSE, [pause], [PAUSE_BUDGET])

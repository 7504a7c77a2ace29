"""The invariants hold under random faults."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.harness.simulation.runner import simulate
from tests.harness.simulation.scenario import LONE_EVERY, generate_scenario
from tests.harness.simulation.slow_network import generate_slow_network

SEEDS_PER_TEST = 5
CI_SEEDS = 10
SLOW_NETWORK_SEEDS = 0, 3
DELTA_SEEDS = 31, 11, 3, 37, 39, 46
"""Short runs that take most of `DELTA_PATHS`. The first two are in the default tier."""
OVERLAP_PATHS = {
    "pushes of several staged sums",
    "microbatches started ahead",
    "abandoned microbatches",
    "overlapped gradients with NaN",
}
REPLAY_PATHS = {
    "steps replayed with clipping",
    "steps forwarded by a backup",
    "mismatched steps",
    "pulls from a backup",
    "failed pulls from a backup",
}
BURST_PATHS = {
    "bursts of several steps",
    "discarded bursts",
    "bursts ended by a checkpoint",
    "bursts after a second shard has left",
}
COMPRESSED_REPLAY_PATHS = {"steps replicated as pushes", "pushes handed to a backup"}
DELTA_PATHS = {
    "pushes of a fragment",
    "pushes acknowledged out of order",
    "changes to more fragments",
    "changes to fewer fragments",
    "deltas divided by the workers",
    "deltas divided by their staleness",
    "deltas after a failover",
    "deltas that joined a round",
    "deltas after a resume",
    "deltas replicated as pushes",
    "deltas forwarded by a backup",
    "batches of several deltas",
    "mismatched deltas",
    "lost shadows",
    "initial weights that were not sent",
    "evaluations of deltas",
    "exchanges at the staleness bound",
}


def unreached(paths: set[str], seeds: Iterable[int], **options: bool) -> set[str]:
    """Simulate seeds until each of ``paths`` has been taken, and return those that no seed takes."""
    for seed in seeds:
        result = simulate(seed, **options)
        assert result.failure is None, seed
        paths = {path for path in paths if not result.events.get(path)}
        if not paths:
            break
    return paths


def failures_of(seeds: Iterable[int], **options: bool) -> str:
    results = (simulate(seed, **options) for seed in seeds)
    flags = "".join(f"--{name.replace('_', '-')} " for name in options)
    return "\n".join(
        f"scripts/simulate {flags}--seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )


def by_tier(firsts: range, default: int) -> list[object]:
    """Return parameters: ``default`` of them for the default tier, and the rest for the system tier."""
    further = (pytest.param(first, marks=pytest.mark.system) for first in firsts[default:])
    return [*firsts[:default], *further]


@pytest.mark.parametrize("first", by_tier(range(0, CI_SEEDS, SEEDS_PER_TEST), default=1))
def test_invariants_hold_under_random_faults(first: int) -> None:
    assert failures_of(range(first, first + SEEDS_PER_TEST)) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(CI_SEEDS, 2000, 50))
def test_invariants_hold_for_many_more_seeds(first: int) -> None:
    assert failures_of(range(first, first + 50)) == ""


@pytest.mark.parametrize("first", by_tier(range(40, 50, SEEDS_PER_TEST), default=1))
def test_invariants_hold_with_sparse_tables(first: int) -> None:
    assert failures_of(range(first, first + SEEDS_PER_TEST), rows=True) == ""


@pytest.mark.system
def test_an_eviction_at_the_end_of_a_run_logs_no_traceback() -> None:
    assert failures_of([2244], rows=True) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(2000, 2500, 50))
def test_invariants_hold_for_many_more_seeds_with_sparse_tables(first: int) -> None:
    assert failures_of(range(first, first + 50), rows=True) == ""


@pytest.mark.long  # it tests the reach of the simulation, and not the product
@pytest.mark.parametrize(
    ("slow_network", "paths"),
    [(False, OVERLAP_PATHS | REPLAY_PATHS), (True, COMPRESSED_REPLAY_PATHS)],
    ids=["uncompressed", "compressed"],
)
def test_seeds_with_several_hosts_reach_the_rare_paths(slow_network: bool, paths: set[str]) -> None:
    generate = generate_slow_network if slow_network else generate_scenario
    scenarios = {seed: generate(seed) for seed in range(200)}
    seeds = [
        seed for seed, one in scenarios.items() if one.hosts and one.spec.table.has_dense_steps
    ]
    assert not unreached(paths, seeds, slow_network=slow_network)


@pytest.mark.system
def test_seeds_with_a_lone_peer_reach_the_rare_paths() -> None:
    assert not unreached(BURST_PATHS, range(LONE_EVERY - 1, 400, LONE_EVERY))


def test_livelock_is_reported_as_the_failure_of_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.harness.simulation.loop.MAX_CALLBACKS", 2000)
    assert "livelock" in str(simulate(19).failure)


def test_invariants_hold_with_deltas() -> None:
    assert failures_of(DELTA_SEEDS[:2], deltas=True) == ""


@pytest.mark.system
def test_further_seeds_with_deltas_reach_the_rare_paths() -> None:
    assert not unreached(DELTA_PATHS, [*DELTA_SEEDS, *range(100)], deltas=True)


@pytest.mark.system
def test_evaluation_does_not_read_from_a_deposed_primary() -> None:
    assert failures_of([112], deltas=True) == ""


@pytest.mark.system
def test_resumed_run_reports_the_deltas_that_overtook_its_checkpoint() -> None:
    assert failures_of([100], deltas=True) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 500, 50))
def test_invariants_hold_for_many_more_seeds_with_deltas(first: int) -> None:
    assert failures_of(range(first, first + 50), deltas=True) == ""


def test_invariants_hold_with_compression() -> None:
    assert failures_of(SLOW_NETWORK_SEEDS, slow_network=True) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_invariants_hold_for_many_more_seeds_with_compression(first: int) -> None:
    assert failures_of(range(first, first + 50), slow_network=True) == ""

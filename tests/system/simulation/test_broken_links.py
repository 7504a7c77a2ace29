"""One broken link among three hosts stalls a run no longer than documented, and only at first."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.base.identity import Consistency
from paramserver.cluster.map import ClusterMap
from tests.harness.simulation.broken_link import (
    TIMEOUT,
    BrokenLink,
    Outcome,
    placements,
    train_with_broken_link,
)

MODELS: tuple[Consistency, ...] = ("bsp", "ssp", "bsp", "asp", "ssp")
EVERY_PLACEMENT = [
    replace(case, consistency=MODELS[index % len(MODELS)], separate=index % 3 == 0)
    for index, case in enumerate(placements())
]
DIFFICULT = [
    # The leader must give way, or the driver could not reach its run.
    BrokenLink("ab", leader="b", coordinator="c", separate=True),
    # The link is broken in one direction only, and that leads to the leader.
    BrokenLink("cb", "refuse", both_ways=False, leader="b", consistency="ssp"),
    # Host b has lost the coordinator too, and must not be left with the last replica of a slice.
    BrokenLink("bc", "refuse", leader="b", coordinator="c"),
    # Its worker must learn of the new map from the scheduler.
    BrokenLink("bc", "refuse", driver="c", coordinator="c", consistency="ssp"),
    # The only replicas move away through the third host.
    BrokenLink("bc", replicas=1),
]


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def hosts_in(cluster_map: ClusterMap) -> str:
    return "".join(sorted({one.host for chain in cluster_map.chains for one in chain.members}))


def check_recovery(case: BrokenLink, outcome: Outcome) -> None:
    assert [stall for stall in outcome.stalls if stall[1] > 2 * TIMEOUT] == []
    assert outcome.attempts == 1
    assert {len(chain.members) for chain in outcome.broken.chains} == {case.replicas}


def test_a_run_goes_on_without_one_end_until_the_link_is_repaired(tmp_path: Path) -> None:
    """In SSP, every attempt of the worker at that end to rejoin would stall the others."""
    case = BrokenLink("bc", coordinator="a", consistency="ssp")
    outcome = train_with_broken_link(case, tmp_path, broken_for=36.0, repaired_for=12.0)
    check_recovery(case, outcome)
    assert hosts_in(outcome.broken) in ("ab", "ac")
    assert (hosts_in(outcome.repaired), len(outcome.working)) == ("abc", 3)


@pytest.mark.parametrize(
    "case",
    [
        *DIFFICULT,
        *(pytest.param(c, marks=pytest.mark.long) for c in EVERY_PLACEMENT if c not in DIFFICULT),
    ],
    ids=str,
)
def test_the_stall_is_bounded_wherever_the_link_is(case: BrokenLink, tmp_path: Path) -> None:
    check_recovery(case, train_with_broken_link(case, tmp_path, broken_for=3 * TIMEOUT))

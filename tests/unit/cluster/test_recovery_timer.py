"""How long a run waits for a peer that is away."""

from __future__ import annotations

from dataclasses import replace

from paramserver.cluster.decisions import decide
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.recovery_timer import RecoveryTimer
from paramserver.cluster.view import LeaderView
from tests.unit.cluster.test_decisions import RUN, member, present

HERE = present(a="shard worker", b="shard worker")
RUNS = {"r": RUN.model_copy(update={"recovery_timeout": 60.0, "driver": ("driver", 1)})}
WHOLE = LeaderView(HERE, ClusterMap().with_run(RUNS["r"], [member("a"), member("b")]), RUNS)
ALONE = replace(WHOLE, present=present(a="shard worker"))
B = ("b", member("b").incarnation)


def test_a_run_waits_for_a_silent_peer_and_ends_when_it_stays_away() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    assert B not in timer.awaited_peers(WHOLE, 1.0)
    for now in range(2, 63):
        awaited = timer.awaited_peers(ALONE, float(now))
        assert B in awaited
        assert decide(replace(ALONE, awaited=awaited)).outcomes == {}
    awaited = timer.awaited_peers(ALONE, 63.0)
    assert B not in awaited
    assert "lost b" in decide(replace(ALONE, awaited=awaited)).outcomes["r"]["error"]


def test_a_peer_that_came_back_is_waited_for_anew() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    for now in range(60):
        timer.awaited_peers(ALONE, float(now))
    timer.awaited_peers(WHOLE, 60.0)
    assert B in timer.awaited_peers(ALONE, 64.0)


def test_a_peer_that_was_seen_dead_is_not_waited_for() -> None:
    awaited = RecoveryTimer(0.0, 60.0).awaited_peers(ALONE, 1.0)
    dead = replace(ALONE, awaited=awaited, removed=frozenset({B}))
    assert decide(dead).outcomes["r"]["exit_code"] == 75


def test_time_in_which_the_leader_itself_was_frozen_does_not_count() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    timer.awaited_peers(ALONE, 1.0)
    assert B in timer.awaited_peers(ALONE, 1000.0)
    assert ("driver", 1) in timer.awaited_peers(ALONE, 1001.0)


def test_a_run_that_the_coordinator_lost_waits_for_its_driver_s_word() -> None:
    timer, wiped = RecoveryTimer(0.0, 60.0), replace(WHOLE, runs={}, map_lost=True)
    assert not timer.is_run_abandoned(wiped, 0.0)
    for now in range(60):
        assert not timer.is_run_abandoned(wiped, float(now))
    assert not timer.is_run_abandoned(replace(WHOLE, map_lost=True), 60.0), "it is asked for"
    for now in range(61, 122):
        assert not timer.is_run_abandoned(wiped, float(now))
    assert timer.is_run_abandoned(wiped, 122.0)

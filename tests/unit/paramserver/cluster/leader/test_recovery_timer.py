"""How long a run waits for a missing peer."""

from __future__ import annotations

from dataclasses import replace

from paramserver.cluster.leader.decisions import decide
from paramserver.cluster.leader.recovery_timer import RecoveryTimer
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from tests.unit.paramserver.cluster.leader.test_decisions import RUN, member, present

REGISTERED = present(a="shard worker", b="shard worker")
RUNS = {"r": RUN.model_copy(update={"recovery_timeout": 60.0, "driver": ("driver", 1)})}
HEALTHY = LeaderView(REGISTERED, ClusterMap().with_run(RUNS["r"], [member("a"), member("b")]), RUNS)
ALONE = replace(HEALTHY, present=present(a="shard worker"))
B = ("b", member("b").incarnation)


def test_run_fails_after_the_recovery_timeout() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    assert B not in timer.awaited_peers(HEALTHY, 1.0)
    for now in range(2, 63):
        awaited = timer.awaited_peers(ALONE, float(now))
        assert B in awaited
        assert decide(replace(ALONE, awaited=awaited)).outcomes == {}
    awaited = timer.awaited_peers(ALONE, 63.0)
    assert B not in awaited
    assert "lost b" in decide(replace(ALONE, awaited=awaited)).outcomes["r"]["error"]


def test_timer_restarts_when_the_peer_returns() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    for now in range(60):
        timer.awaited_peers(ALONE, float(now))
    timer.awaited_peers(HEALTHY, 60.0)
    assert B in timer.awaited_peers(ALONE, 64.0)


def test_peer_confirmed_dead_is_not_awaited() -> None:
    awaited = RecoveryTimer(0.0, 60.0).awaited_peers(ALONE, 1.0)
    dead = replace(ALONE, awaited=awaited, removed=frozenset({B}))
    assert decide(dead).outcomes["r"]["cause"] == "SlicesLost"


def test_leader_pause_does_not_count_toward_the_timeout() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    timer.awaited_peers(ALONE, 1.0)
    assert B in timer.awaited_peers(ALONE, 1000.0)
    assert ("driver", 1) in timer.awaited_peers(ALONE, 1001.0)


def test_lost_run_waits_for_its_driver_to_resubmit_it() -> None:
    timer = RecoveryTimer(0.0, 60.0)
    wiped = replace(HEALTHY, runs={}, map_lost=True)
    assert not timer.abandoned_runs(wiped, 0.0)
    for now in range(60):
        assert not timer.abandoned_runs(wiped, float(now))
    assert not timer.abandoned_runs(replace(HEALTHY, map_lost=True), 60.0), "it was resubmitted"
    for now in range(61, 122):
        assert not timer.abandoned_runs(wiped, float(now))
    assert timer.abandoned_runs(wiped, 122.0) == {"r"}

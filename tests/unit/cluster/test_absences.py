"""How long a run waits for a peer that is away."""

from __future__ import annotations

from dataclasses import replace

from paramserver.cluster.absences import Absences
from paramserver.cluster.decisions import decide
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.view import View
from tests.unit.cluster.test_decisions import RUN, member, present

HERE = present(a="shard worker", b="shard worker")
RUNS = {"r": RUN.model_copy(update={"recovery_timeout": 60.0, "driver": ("driver", 1)})}
WHOLE = View(HERE, ClusterMap().with_run(RUNS["r"], [member("a"), member("b")]), RUNS)
ALONE = replace(WHOLE, present=present(a="shard worker"))
B = ("b", member("b").incarnation)


def test_a_run_waits_for_a_silent_peer_and_ends_when_it_stays_away() -> None:
    absences = Absences(0.0, 60.0)
    assert B not in absences.look(WHOLE, 1.0)
    for now in range(2, 63):
        away = absences.look(ALONE, float(now))
        assert B in away
        assert decide(replace(ALONE, away=away)).outcomes == {}
    away = absences.look(ALONE, 63.0)
    assert B not in away
    assert "lost b" in decide(replace(ALONE, away=away)).outcomes["r"]["error"]


def test_a_peer_that_came_back_is_waited_for_anew() -> None:
    absences = Absences(0.0, 60.0)
    for now in range(60):
        absences.look(ALONE, float(now))
    absences.look(WHOLE, 60.0)
    assert B in absences.look(ALONE, 64.0)


def test_a_peer_that_was_seen_dead_is_not_waited_for() -> None:
    away = Absences(0.0, 60.0).look(ALONE, 1.0)
    dead = replace(ALONE, away=away, removed=frozenset({B}))
    assert decide(dead).outcomes["r"]["exit_code"] == 75


def test_time_in_which_the_leader_itself_was_frozen_does_not_count() -> None:
    absences = Absences(0.0, 60.0)
    absences.look(ALONE, 1.0)
    assert B in absences.look(ALONE, 1000.0)
    assert ("driver", 1) in absences.look(ALONE, 1001.0)


def test_a_run_that_the_coordinator_lost_waits_for_its_driver_s_word() -> None:
    absences, wiped = Absences(0.0, 60.0), replace(WHOLE, runs={}, lost=True)
    assert not absences.is_forsaken(wiped, 0.0)
    for now in range(60):
        assert not absences.is_forsaken(wiped, float(now))
    assert not absences.is_forsaken(replace(WHOLE, lost=True), 60.0), "it is asked for"
    for now in range(61, 122):
        assert not absences.is_forsaken(wiped, float(now))
    assert absences.is_forsaken(wiped, 122.0)

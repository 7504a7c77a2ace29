"""The placement of a script's scheduler and reducers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from paramserver.cluster.history import initial_map, merged, needs_merge, stamped
from paramserver.cluster.leader.decisions import decide
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap, read_map, removed_members
from paramserver.config import ScriptRunSpec
from paramserver.coordination.member_info import Member
from tests.harness.registrations import registration

SPEC = ScriptRunSpec(name="r", driver=("driver", 1))


def member(name: str) -> Member:
    return Member(name=name, incarnation=1, address=f"{name}:7000")


def view_of(shards: str, cluster_map: ClusterMap, **fields: Any) -> LeaderView:
    present = {name: registration(member(name), ("shard",)) for name in shards}
    present["driver"] = registration(member("driver"), (), driver=True)
    present["worker"] = registration(member("worker"), ("worker",), task="script")
    return LeaderView(present, cluster_map, {"r": SPEC}, replicas=2, **fields)


def settle(view: LeaderView) -> ClusterMap:
    """Return the map after all of the leader's decisions, none of which may end the run."""
    while (decision := decide(view)).map is not None:
        assert not decision.outcomes
        stored = stamped(view.map, decision.map, view.map.timeline)
        view = replace(view, map=read_map(stored.dump()))
    return view.map


def reducers(cluster_map: ClusterMap) -> str:
    return "".join(one.name for one in cluster_map.reducers("r"))


def version(cluster_map: ClusterMap) -> int:
    return cluster_map.runs["r"].script.reducers_version


@pytest.fixture
def started() -> ClusterMap:
    return settle(view_of("abcd", initial_map()))


def test_shards_hold_nothing_of_a_script(started: ClusterMap) -> None:
    assert reducers(started) == "abcd"
    assert started.scheduler("r") == member("driver")
    assert (started.tables, started.chains) == ({}, [])


@pytest.mark.parametrize(
    ("shards", "expected"), [("cd", "cd"), ("d", "d"), ("", "driver"), ("xb", "bx"), ("x", "x")]
)
def test_reducers_follow_the_live_shards(started: ClusterMap, shards: str, expected: str) -> None:
    after = settle(view_of(shards, started))
    assert reducers(after) == expected
    assert version(after) > version(started)
    assert {one.name for one in removed_members(started, after)} == set("abcd") - set(shards)


def test_silent_cut_off_and_draining_shards_are_no_reducers(started: ClusterMap) -> None:
    view = view_of("abcd", started, unreachable={member("a").id}, cut_off={member("b").id})
    view.present["c"] = replace(view.present["c"], leaving=True)
    assert reducers(settle(view)) == "d"


def test_reducers_stay_while_peers_register_again(started: ClusterMap) -> None:
    assert settle(view_of("a", started, quiesced=False)) is started


def test_reducers_stay_in_the_preferred_placement_group(started: ClusterMap) -> None:
    view = view_of("abcd", started)
    view.present["b"] = replace(view.present["b"], placement_group="far")
    assert reducers(settle(view)) == "acd"


def test_run_survives_a_coordinator_that_has_lost_its_map(started: ClusterMap) -> None:
    empty = initial_map(started)
    assert needs_merge(started, empty, member("a").id)
    recovered = merged(empty, started)
    assert reducers(recovered) == "abcd"
    assert version(recovered) > version(started)
    assert not merged(started, started.without_run("r")).runs

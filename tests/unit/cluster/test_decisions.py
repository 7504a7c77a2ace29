"""What a leader decides, from what it sees."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.cluster.decisions import add_table, decide, drop_table
from paramserver.cluster.map import ClusterMap, Member
from paramserver.cluster.view import Present, View
from paramserver.errors import NotReady, Rejected, TableExists
from paramserver.spec.run import RunSpec
from paramserver.spec.table import Optimizer, TableSpec


def member(name: str, incarnation: int = 1) -> Member:
    return Member(name=name, incarnation=incarnation, address=f"{name}:7000")


def present(**roles: str) -> dict[str, Present]:
    return {name: Present(member(name), tuple(has.split())) for name, has in roles.items()}


RUN = RunSpec(name="r", table=TableSpec(size=100_000), examples=10, min_workers=2, min_shards=1)


def test_a_run_begins_once_enough_members_are_there() -> None:
    runs = {"r": RUN}
    few = View(present(a="shard worker"), ClusterMap(), runs)
    assert decide(few).map is None
    enough = View(present(a="shard worker", b="worker", c="shard", d=""), ClusterMap(), runs)
    placed = decide(enough).map
    assert placed is not None
    assert placed.run is not None
    assert [one.name for one in placed.members] == ["a", "c"]
    assert decide(View(enough.present, placed, runs)).map is None


def test_runs_wait_for_their_turn_and_ended_ones_are_not_begun_again() -> None:
    here = present(a="shard worker", b="worker")
    runs = {"r": RUN, "s": RUN.model_copy(update={"name": "s"})}
    first = decide(View(here, ClusterMap(), runs)).map
    assert first is not None
    assert first.run is not None
    assert first.run.name == "r"
    second = decide(View(here, ClusterMap(), runs, frozenset({"r"}))).map
    assert second is not None
    assert second.run is not None
    assert second.run.name == "s"


def test_a_finished_run_makes_way_only_when_another_waits() -> None:
    here = present(a="shard worker", b="worker")
    placed = ClusterMap().with_run(RUN, [member("a")])
    assert decide(View(here, placed, {"r": RUN}, finished=True)).map is None
    runs = {"r": RUN, "s": RUN.model_copy(update={"name": "s"})}
    assert decide(View(here, placed, runs)).map is None
    driven = {**runs, "r": RUN.model_copy(update={"driver": ("b", 1)})}
    assert decide(View(here, placed, driven, finished=True)).map is None, "b fetches the result"
    decision = decide(View(here, placed, runs, finished=True))
    assert decision.map is not None
    assert decision.map.run is None
    assert decision.outcomes == {"r": {"status": "finished", "attempt": 1}}
    begun = decide(View(here, decision.map, runs, frozenset({"r"}))).map
    assert begun is not None
    assert begun.run is not None
    assert begun.run.name == "s"


def test_a_silent_copy_is_given_up_only_once_another_one_has_answered() -> None:
    placed = ClusterMap().with_run(RUN, [member("a"), member("b")], replicas=2)
    here = present(a="shard worker", b="shard worker")
    silent, unheard = frozenset({member("a").id}), frozenset({member("b").id})
    view = View(here, placed, {"r": RUN}, out=silent, away=silent, unheard=silent | unheard)
    assert decide(view).map is None, "b may be dead, and a may come back"
    mended = decide(replace(view, unheard=silent)).map
    assert mended is not None
    assert {one.name for chain in mended.chains for one in chain.members} == {"b"}


def test_outcomes_of_runs_that_were_withdrawn_are_forgotten() -> None:
    decision = decide(View({}, ClusterMap(), {}, frozenset({"old"})))
    assert decision.forget == ["old"]


def test_a_run_whose_table_is_another_now_begins_anew() -> None:
    here = present(a="shard worker", b="worker")
    placed = ClusterMap().with_run(RUN, [member("a")])
    larger = {"r": RUN.model_copy(update={"table": TableSpec(size=200_000)})}
    first = decide(View(here, placed, larger)).map
    assert first is not None
    assert first.run is None
    again = decide(View(here, first, larger)).map
    assert again is not None
    assert again.tables["r/model"].spec.size == 200_000


def test_a_withdrawn_run_leaves_the_map() -> None:
    here = present(a="shard worker", b="worker")
    placed = ClusterMap().with_run(RUN, [member("a")])
    after = decide(View(here, placed, {})).map
    assert after is not None
    assert after.run is None
    assert after.tables == {}


def test_a_lost_worker_changes_nothing_and_a_lost_shard_ends_the_run_by_name() -> None:
    placed = ClusterMap().with_run(RUN, [member("a"), member("b")])
    runs = {"r": RUN}
    whole = present(a="shard worker", b="shard worker")
    assert decide(View(whole, placed, runs)).map is None
    waiting = View(present(a="shard worker"), placed, runs, quiesced=False)
    assert decide(waiting).map is None
    assert decide(replace(waiting, removed=frozenset({("b", 2)}))).map is None
    assert decide(replace(waiting, removed=frozenset({("b", 1)}))).outcomes["r"]["exit_code"] == 75
    suspecting = replace(waiting, quiesced=True, suspects=frozenset({("b", 1)}))
    assert decide(suspecting).outcomes == {}
    assert decide(replace(suspecting, suspects=frozenset())).outcomes["r"]["exit_code"] == 75
    decision = decide(View(present(a="shard worker"), placed, runs))
    assert decision.map is not None
    assert decision.map.run is None
    outcome = decision.outcomes["r"]
    assert outcome["exit_code"] == 75
    assert "lost b at b:7000 (8 of 17 slices)" in outcome["error"]


def test_another_incarnation_is_a_lost_member_even_if_it_is_there() -> None:
    placed = ClusterMap().with_run(RUN, [member("a")])
    reborn = {"a": Present(member("a", 2), ("shard", "worker"))}
    decision = decide(View(reborn, placed, {"r": RUN}))
    assert "the scheduler" in decision.outcomes["r"]["error"]


def test_a_run_whose_configuration_cannot_be_used_is_refused_once_and_others_go_on() -> None:
    here = present(a="shard worker", b="worker")
    view = View(here, ClusterMap(), {"r": RUN}, refused={"s": "colour: unknown key"})
    decision = decide(view)
    assert decision.map is not None
    assert decision.map.run is not None
    assert decision.map.run.name == "r"
    assert decision.outcomes["s"] == {
        "status": "failed",
        "error": "run s was refused: its configuration cannot be used: colour: unknown key",
        "exit_code": 2,
    }
    told = decide(replace(view, outcomes=frozenset({"s"})))
    assert (told.outcomes, told.forget) == ({}, []), "its driver has yet to read why"
    begun = View(here, decision.map, {}, refused={"r": "spoilt"})
    after = decide(begun)
    assert after.map is not None
    assert after.map.run is None
    assert "spoilt" in after.outcomes["r"]["error"]


def test_a_map_that_the_coordinator_lost_is_written_again() -> None:
    here = present(a="shard worker", b="worker")
    tables = ClusterMap().with_table("mine", TableSpec(size=10), [member("a")])
    placed = tables.with_run(RUN, [member("a")])
    assert decide(View(here, placed, {"r": RUN}, lost=True)).map == placed
    assert decide(View(here, tables, {}, lost=True)).map == tables
    wiped = View(here, placed, {}, lost=True)
    wiped = replace(wiped, runs={"s": RUN.model_copy(update={"name": "s"})})
    assert wiped.unclaimed
    assert decide(wiped).map is None, "its driver will ask for the run again: the other one waits"
    without = decide(replace(wiped, forsaken=True)).map
    assert without == tables.model_copy(
        update={"serial": placed.serial + 1, "members": placed.members}
    )


def test_an_outcome_of_an_earlier_attempt_is_forgotten_and_ends_nothing() -> None:
    here = present(a="shard worker", b="worker")
    decision = decide(View(here, ClusterMap(), {"r": RUN}, stale=frozenset({"r"})))
    assert decision.forget == ["r"]
    assert decision.map is not None
    assert decision.map.run is not None


ROOM = 100_000


def test_a_table_is_added_once_and_another_one_of_its_name_is_refused() -> None:
    here, spec = present(a="shard", b="shard worker"), TableSpec(size=3)
    placed = add_table(View(here, ClusterMap(), {}), "t", spec, ROOM)
    assert [one.name for one in placed.members] == ["a", "b"]
    view = View(here, placed, {})
    assert add_table(view, "t", spec, ROOM) is placed
    other = TableSpec(size=4, optimizer=Optimizer(name="adam"))
    with pytest.raises(
        TableExists,
        match=r"^table 't' exists with shape \[3\], not \[4\]; optimizer.name sgd, not adam: choose",
    ):
        add_table(view, "t", other, ROOM)
    with pytest.raises(TableExists, match="^table 't' exists: create it with exist_ok=True to use"):
        add_table(view, "t", spec, ROOM, creation=5, exist_ok=False)
    made = add_table(View(here, ClusterMap(), {}), "t", spec, ROOM, creation=5, exist_ok=False)
    again = add_table(View(here, made, {}), "t", spec, ROOM, creation=5, exist_ok=False)
    assert again is made, "a repeat of the request that made it"
    with pytest.raises(NotReady, match="no shard to hold a table"):
        add_table(View(present(b="worker"), ClusterMap(), {}), "t", spec, ROOM)


def test_a_table_that_the_map_has_no_room_for_is_refused_with_the_limit() -> None:
    here, spec = present(a="shard"), TableSpec(size=3)
    one = add_table(View(here, ClusterMap(), {}), "t", spec, 210)
    with pytest.raises(
        Rejected, match=r"the limit is 210; drop tables with `paramserver tables drop"
    ):
        add_table(View(here, one, {}), "u", spec, 210)


def test_only_the_very_table_is_dropped_and_never_that_of_the_run_under_way() -> None:
    here = present(a="shard worker", b="worker")
    placed = (
        ClusterMap().with_table("t", TableSpec(size=3), [member("a")]).with_run(RUN, [member("a")])
    )
    view = View(here, placed, {"r": RUN})
    attempt = placed.tables["t"].attempt
    assert drop_table(view, "t", attempt + 1) is placed, "a later table of that name stays"
    assert drop_table(view, "u", attempt) is placed
    assert list(drop_table(view, "t", attempt).tables) == ["r/model"]
    with pytest.raises(Rejected, match="table 'r/model' is the model of run r, which needs it"):
        drop_table(view, "r/model", RUN.attempt)

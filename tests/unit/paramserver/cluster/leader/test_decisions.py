"""The leader's decision logic."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from paramserver.cluster.history import initial_map, merged, new_id, stamped
from paramserver.cluster.leader.decisions import add_table, decide, drop_table
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import QueuedRun
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer
from paramserver.config.spec.run import TableRunSpec, WorkerScope
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.coordination.member_info import Member, MemberInfo
from paramserver.errors import NotReady, Rejected, TableExists
from tests.harness.registrations import registration


def member(name: str, incarnation: int = 1) -> Member:
    return Member(name=name, incarnation=incarnation, address=f"{name}:7000")


def present(**roles: str) -> dict[str, MemberInfo]:
    return {name: registration(member(name), tuple(has.split())) for name, has in roles.items()}


RUN = TableRunSpec(
    name="r",
    table=TableSpec(size=100_000, min_slice_bytes=MIN_SLICE_BYTES),
    examples=10,
    min_workers=2,
    min_shards=1,
)


def test_run_starts_once_enough_members_are_registered() -> None:
    runs = {"r": RUN}
    few = LeaderView(present(a="shard worker"), ClusterMap(), runs)
    waiting = decide(few).map
    assert waiting is not None
    assert (waiting.runs, waiting.queue) == (
        {},
        (QueuedRun(name="r", waits_for="2 workers, has 1"),),
    )
    enough = LeaderView(present(a="shard worker", b="worker", c="shard", d=""), ClusterMap(), runs)
    cluster_map = decide(enough).map
    assert cluster_map is not None
    assert cluster_map.default_run is not None
    assert [one.name for one in cluster_map.members] == ["a", "c"]
    assert decide(LeaderView(enough.present, cluster_map, runs)).map is None


@pytest.mark.parametrize(
    ("scope", "starts"),
    [
        (WorkerScope("recipe"), False),
        (WorkerScope("script", "other"), False),
        (WorkerScope("script", "r"), True),
        (WorkerScope("script"), True),
    ],
)
def test_only_workers_that_can_compute_for_a_run_count(scope: WorkerScope, starts: bool) -> None:
    here = {
        name: replace(one, task=scope.task, run=scope.run)
        for name, one in present(a="shard worker", b="worker").items()
    }
    runs = {"r": RUN.model_copy(update={"task": "script"})}
    cluster_map = decide(LeaderView(here, ClusterMap(), runs)).map
    assert (cluster_map is not None and "r" in cluster_map.runs) == starts


def test_runs_start_in_order_and_ended_runs_do_not_restart() -> None:
    here = present(a="shard worker", b="worker")
    runs = {"r": RUN, "s": RUN.model_copy(update={"name": "s"})}
    first = decide(LeaderView(here, ClusterMap(), runs)).map
    assert first is not None
    assert first.default_run is not None
    assert first.default_run.name == "r"
    second = decide(LeaderView(here, ClusterMap(), runs, frozenset({"r"}))).map
    assert second is not None
    assert second.default_run is not None
    assert second.default_run.name == "s"


def test_finished_run_is_preempted_only_by_a_queued_run() -> None:
    here = present(a="shard worker", b="worker")
    cluster_map = ClusterMap().with_run(RUN, [member("a")])
    assert decide(LeaderView(here, cluster_map, {"r": RUN}, finished=frozenset({"r"}))).map is None
    runs = {"r": RUN, "s": RUN.model_copy(update={"name": "s"})}
    cluster_map = decide(LeaderView(here, cluster_map, runs)).map
    assert cluster_map is not None
    assert (list(cluster_map.runs), [run.name for run in cluster_map.queue]) == (["r"], ["s"])
    driven = {**runs, "r": RUN.model_copy(update={"driver": ("b", 1)})}
    assert decide(LeaderView(here, cluster_map, driven, finished=frozenset({"r"}))).map is None, (
        "b fetches the result"
    )
    decision = decide(LeaderView(here, cluster_map, runs, finished=frozenset({"r"})))
    assert decision.map is not None
    assert decision.map.default_run is None
    assert decision.outcomes == {"r": {"status": "finished", "attempt": 1}}
    begun = decide(LeaderView(here, decision.map, runs, frozenset({"r"}))).map
    assert begun is not None
    assert begun.default_run is not None
    assert begun.default_run.name == "s"


def test_silent_replica_is_removed_only_after_another_responds() -> None:
    cluster_map = ClusterMap().with_run(RUN, [member("a"), member("b")], replicas=2)
    here = present(a="shard worker", b="shard worker")
    silent = frozenset({member("a").id})
    unconfirmed = frozenset({member("b").id})
    view = LeaderView(
        here,
        cluster_map,
        {"r": RUN},
        unreachable=silent,
        awaited=silent,
        unconfirmed=silent | unconfirmed,
    )
    assert decide(view).map is None, "b may be dead, and a may come back"
    repaired = decide(replace(view, unconfirmed=silent)).map
    assert repaired is not None
    assert {one.name for chain in repaired.chains for one in chain.members} == {"b"}


def test_outcomes_of_withdrawn_runs_are_deleted() -> None:
    decision = decide(LeaderView({}, ClusterMap(), {}, frozenset({"old"})))
    assert decision.expired_outcomes == ["old"]


def test_run_restarts_when_its_table_spec_changes() -> None:
    here = present(a="shard worker", b="worker")
    cluster_map = ClusterMap().with_run(RUN, [member("a")])
    larger = {
        "r": RUN.model_copy(
            update={"table": TableSpec(size=200_000, min_slice_bytes=MIN_SLICE_BYTES)}
        )
    }
    first = decide(LeaderView(here, cluster_map, larger)).map
    assert first is not None
    assert first.default_run is None
    again = decide(LeaderView(here, first, larger)).map
    assert again is not None
    assert again.tables["r/model"].spec.size == 200_000


def test_withdrawn_run_is_removed_from_the_map() -> None:
    here = present(a="shard worker", b="worker")
    cluster_map = ClusterMap().with_run(RUN, [member("a")])
    after = decide(LeaderView(here, cluster_map, {})).map
    assert after is not None
    assert after.default_run is None
    assert after.tables == {}


def test_lost_shard_fails_the_run_and_is_named_in_the_error() -> None:
    cluster_map = ClusterMap().with_run(RUN, [member("a"), member("b")])
    runs = {"r": RUN}
    whole = present(a="shard worker", b="shard worker")
    assert decide(LeaderView(whole, cluster_map, runs)).map is None
    waiting = LeaderView(present(a="shard worker"), cluster_map, runs, quiesced=False)
    assert decide(waiting).map is None
    assert decide(replace(waiting, removed=frozenset({("b", 2)}))).map is None
    assert (
        decide(replace(waiting, removed=frozenset({("b", 1)}))).outcomes["r"]["cause"]
        == "SlicesLost"
    )
    suspecting = replace(waiting, quiesced=True, suspects=frozenset({("b", 1)}))
    assert decide(suspecting).outcomes == {}
    assert decide(replace(suspecting, suspects=frozenset())).outcomes["r"]["cause"] == "SlicesLost"
    decision = decide(LeaderView(present(a="shard worker"), cluster_map, runs))
    assert decision.map is not None
    assert decision.map.default_run is None
    outcome = decision.outcomes["r"]
    assert outcome["cause"] == "SlicesLost"
    assert "lost b at b:7000 (8 of 16 slices)" in outcome["error"]


def test_restarted_peer_counts_as_lost() -> None:
    cluster_map = ClusterMap().with_run(RUN, [member("a")])
    reborn = {"a": registration(member("a", 2), ("shard", "worker"))}
    decision = decide(LeaderView(reborn, cluster_map, {"r": RUN}))
    assert "the scheduler" in decision.outcomes["r"]["error"]


def test_invalid_run_is_rejected_once_and_others_continue() -> None:
    here = present(a="shard worker", b="worker")
    view = LeaderView(here, ClusterMap(), {"r": RUN}, invalid_runs={"s": "colour: unknown key"})
    decision = decide(view)
    assert decision.map is not None
    assert decision.map.default_run is not None
    assert decision.map.default_run.name == "r"
    assert decision.outcomes["s"] == {
        "status": "failed",
        "error": "run s was rejected: invalid configuration: colour: unknown key",
        "cause": "UserError",
    }
    reported = decide(replace(view, outcomes=frozenset({"s"})))
    assert (reported.outcomes, reported.expired_outcomes) == ({}, []), (
        "its driver has not read the outcome yet"
    )
    begun = LeaderView(here, decision.map, {}, invalid_runs={"r": "spoilt"})
    after = decide(begun)
    assert after.map is not None
    assert after.map.default_run is None
    assert "spoilt" in after.outcomes["r"]["error"]


def test_lost_map_is_restored() -> None:
    here = present(a="shard worker", b="worker")
    tables = ClusterMap().with_table("mine", TableSpec(size=10), [member("a")])
    cluster_map = tables.with_run(RUN, [member("a")])
    assert decide(LeaderView(here, cluster_map, {"r": RUN}, map_lost=True)).map == cluster_map
    assert decide(LeaderView(here, tables, {}, map_lost=True)).map == tables


@pytest.mark.parametrize(
    ("claimed", "separated"),
    [
        ({"r": None, "s": ("a",)}, {"r": ("b",), "s": ("a",)}),
        ({"r": None, "s": None}, {"r": ("a",), "s": ("b",)}),
        ({"r": ("a",), "s": ("a",)}, {"r": ("a",), "s": ("b",)}),
        ({"r": ("b",), "s": ("a",)}, {"r": ("b",), "s": ("a",)}),
    ],
)
def test_runs_of_diverged_maps_share_no_worker_in_the_recovered_one(
    claimed: dict[str, Any], separated: dict[str, Any]
) -> None:
    sides = []
    for name, workers in claimed.items():
        side = initial_map().with_run(RUN.model_copy(update={"name": name}), [member("a")])
        run = side.runs[name].model_copy(update={"workers": workers})
        sides.append(stamped(ClusterMap(), side.revised(runs={name: run}), new_id()))
    here = present(a="shard worker", b="worker")
    recovered = decide(LeaderView(here, merged(*reversed(sides)), {}, map_lost=True)).map
    assert recovered is not None
    assert {name: run.workers for name, run in recovered.runs.items()} == separated


def test_lost_run_is_flagged_until_it_is_resubmitted_withdrawn_or_abandoned() -> None:
    here = present(a="shard worker", b="worker")
    cluster_map = ClusterMap().with_run(RUN, [member("a")])
    wiped = LeaderView(here, cluster_map, {}, map_lost=True)
    flagged = decide(wiped).map
    assert flagged is not None
    assert (flagged.revision, flagged.runs["r"].config_lost) == (cluster_map.revision + 1, True)
    waiting = LeaderView(here, flagged, {})
    assert decide(waiting).map is None

    def after(**changes: Any) -> ClusterMap:
        changed = decide(replace(waiting, **changes)).map
        assert changed is not None
        return changed

    queued = after(runs={"s": RUN.model_copy(update={"name": "s"})})
    assert queued.runs == flagged.runs
    assert [(run.name, run.behind_others) for run in queued.queue] == [("s", True)]
    assert after(runs={"r": RUN}).runs == cluster_map.runs
    assert not after(abandoned=frozenset("r")).runs
    assert not after(outcomes=frozenset("r")).runs
    withdrawn = decide(replace(wiped, outcomes=frozenset("r")))
    assert (withdrawn.map, withdrawn.expired_outcomes) == (cluster_map, [])


def test_outcome_of_an_earlier_attempt_is_deleted_and_ignored() -> None:
    here = present(a="shard worker", b="worker")
    decision = decide(LeaderView(here, ClusterMap(), {"r": RUN}, stale_outcomes=frozenset({"r"})))
    assert decision.expired_outcomes == ["r"]
    assert decision.map is not None
    assert decision.map.default_run is not None


MAX_BYTES = 100_000


def test_add_table_names_the_settings_of_rows_that_differ() -> None:
    def sparse(dim: int, **keys: Any) -> TableSpec:
        return TableSpec(size=0, rows={"rows": RowsSpec(dim=dim, **keys)})

    here = present(a="shard")
    sgd = SparseOptimizer(name="sgd")
    for existing, requested, difference in (
        (sparse(3), sparse(4), "dim of rows 3, not 4"),
        (sparse(3), sparse(3, optimizer=sgd), "optimizer.name of rows adagrad, not sgd"),
        (sparse(3), TableSpec(size=3), "sparse rows"),
        (TableSpec(size=3), sparse(3), "dense weights, not sparse rows"),
    ):
        cluster_map = add_table(LeaderView(here, ClusterMap(), {}), "t", existing, MAX_BYTES)
        with pytest.raises(TableExists, match=f"exists with {difference}: choose"):
            add_table(LeaderView(here, cluster_map, {}), "t", requested, MAX_BYTES)


def test_add_table_is_idempotent_and_rejects_conflicts() -> None:
    here = present(a="shard", b="shard worker")
    spec = TableSpec(size=3)
    cluster_map = add_table(LeaderView(here, ClusterMap(), {}), "t", spec, MAX_BYTES)
    assert [one.name for one in cluster_map.members] == ["a", "b"]
    view = LeaderView(here, cluster_map, {})
    assert add_table(view, "t", spec, MAX_BYTES) is cluster_map
    other = TableSpec(size=4, optimizer=Optimizer(name="adam"))
    with pytest.raises(
        TableExists,
        match=r"'t' .* \[3\], not \[4\].*optimizer.name",
    ):
        add_table(view, "t", other, MAX_BYTES)
    with pytest.raises(TableExists, match="'t' .* exist_ok=True"):
        add_table(view, "t", spec, MAX_BYTES, creation=5, exist_ok=False)
    made = add_table(
        LeaderView(here, ClusterMap(), {}), "t", spec, MAX_BYTES, creation=5, exist_ok=False
    )
    again = add_table(LeaderView(here, made, {}), "t", spec, MAX_BYTES, creation=5, exist_ok=False)
    assert again is made, "a retry of the creating request"
    with pytest.raises(NotReady, match="no shard to store a table"):
        add_table(LeaderView(present(b="worker"), ClusterMap(), {}), "t", spec, MAX_BYTES)


def test_table_beyond_the_map_size_limit_is_rejected() -> None:
    here = present(a="shard")
    spec = TableSpec(size=3)
    one = add_table(LeaderView(here, ClusterMap(), {}), "t", spec, 400)
    with pytest.raises(Rejected, match=r"the limit is 400; `paramserver tables` lists"):
        add_table(LeaderView(here, one, {}), "u", spec, 400)


def test_drop_table_checks_the_attempt_and_protects_the_active_run() -> None:
    here = present(a="shard worker", b="worker")
    cluster_map = (
        ClusterMap().with_table("t", TableSpec(size=3), [member("a")]).with_run(RUN, [member("a")])
    )
    view = LeaderView(here, cluster_map, {"r": RUN})
    attempt = cluster_map.tables["t"].attempt
    assert drop_table(view, "t", attempt + 1) is cluster_map, "a later table of that name stays"
    assert drop_table(view, "u", attempt) is cluster_map
    assert list(drop_table(view, "t", attempt).tables) == ["r/model"]
    with pytest.raises(Rejected, match="'r/model'.* run r"):
        drop_table(view, "r/model", RUN.attempt)

"""The text output of `paramserver status`."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver.client.packing import packed_fields
from paramserver.client.values import split_value
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import GetHealthReply, Problem
from paramserver.config import parse_table_spec
from paramserver.config.spec.run import ScriptRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member, MemberInfo
from paramserver.monitor.status.document import describe_cluster, describe_tables
from paramserver.monitor.status.overview import Ending, RunFacts, summarize_run
from paramserver.monitor.status.text import format_status, format_tables
from tests.harness.run_states import notice, state, worker
from tests.unit.paramserver.cluster.leader.test_decisions import RUN, member


def peer(name: str, *roles: str, **more: Any) -> MemberInfo:
    fields = {"address": "a:1", "status": "a:2", **more}
    return MemberInfo(name=name, incarnation=1, roles=roles, **fields)


def table(**changes: Any) -> dict[str, Any]:
    return {"run": "r", "rows": {}, "checkpoint_age": None, "peers": [], **changes}


def listed(facts: RunFacts) -> dict[str, Any]:
    overview = summarize_run(facts)
    return {"name": facts.name, "state": facts.document, "overview": overview, "reducers": []}


def lines_of(*peers: MemberInfo, run: Any = None, tables: Any = None, **changes: Any) -> list[str]:
    """Format the status of a cluster with these peers, or else with one that has no role."""
    status: Any = describe_cluster(
        "lab", ClusterMap(), peers or [peer("a")], GetHealthReply([], {}, {})
    )
    status["runs"] = [listed(RunFacts(run["run"], run))] if run else []
    status["map"]["tables"] = tables or {}
    status["coordinator"] = {"kind": "embedded", "hosted_by": "launcher", "leader": "launcher"}
    return format_status(status | changes)


def test_peers_and_progress_are_formatted() -> None:
    peers = [
        peer("w", "worker", device="abacus", address="lab:7000"),
        peer("both", "shard", "worker"),
        peer("launcher", address="c:1"),
        peer("idle"),
        peer("other", "shard"),
        peer("third", "shard"),
    ]
    run = state(
        run="digits-1",
        total_epochs=3,
        stragglers={"w": "its device hangs"},
        consistency="bsp",
        workers={"w": worker(), "both": worker()},
    )
    counts = ("both", 3, 0), ("other", 0, 2), ("third", 1, 2)
    held = [{"name": name, "slices": own, "backups": backups} for name, own, backups in counts]
    assert lines_of(*peers, run=run, tables={"t": table(peers=held)}) == [
        "cluster lab: 6 peers, healthy",
        "  both      a:1       shard (3 primary slices), worker          http://a:2/",
        "  idle      a:1       candidate                                 http://a:2/",
        "  launcher  c:1       coordinator, leader                       http://a:2/",
        "  other     a:1       shard (2 backup slices)                   http://a:2/",
        "  third     a:1       shard (1 primary slice, 2 backup slices)  http://a:2/",
        "  w         lab:7000  worker (abacus)                           http://a:2/",
        "run digits-1: epoch 3/3, step 1,234, loss 0.1234, accuracy 0.9721, "
        "BSP, 9,872 examples/s on average, 2 workers",
        "  straggler w: its device hangs",
        "  no checkpoint for 5 s",
    ]


def test_an_asynchronous_run_shows_its_staleness() -> None:
    run = state(run="r", consistency="ssp", staleness={"mean": 1.26, "bound": 4, "max_lead": 3})
    assert "SSP (a lead of at most 4) with a mean staleness of 1.3 pushes" in "".join(
        lines_of(run=run)
    )


def test_a_lone_host_is_shown_with_its_run_and_degrades_nothing() -> None:
    problem = Problem(kind="lone_host", message="run r: only w trains", peers=[])
    health = describe_cluster("lab", ClusterMap(), [], GetHealthReply([problem], {}, {}))["health"]
    assert (health["state"], health["problems"]) == ("ok", [problem])
    lines = lines_of(run=state(run="r", crash_risk="only w trains"), health=health)
    assert lines[0] == "cluster lab: 1 peer, healthy"
    assert [line for line in lines if "only w" in line] == ["  only w trains"]


def test_the_reducers_of_a_script_are_named() -> None:
    driver = Member(name="driver", incarnation=1, address="a:1")
    shard = driver.model_copy(update={"name": "used"})
    placed = ClusterMap().with_script_run(ScriptRunSpec(name="r"), driver, [shard])
    members = [peer("other", "shard"), peer("used", "shard")]
    status = describe_cluster(
        "lab", placed.with_reducers("r", [shard]), members, GetHealthReply([], {}, {})
    )
    assert format_status(status)[1:3] == [
        "  other  a:1  shard (no slices)           http://a:2/",
        "  used   a:1  shard (no slices), reducer  http://a:2/",
    ]


def test_time_of_each_active_worker_is_shown() -> None:
    times = {
        "worker-1": {"compute": 1.0, "network": 1.0, "waiting": 18.0},
        "worker-0": {"compute": 7.0, "network": 2.5, "waiting": 0.5},
        "gone": {"compute": 1.0, "network": 0.0, "waiting": 0.0},
    }
    run = state(run="r", time_breakdown={"workers": times})
    assert lines_of(run=run)[3:] == [
        "  worker-0  70 % compute  25 % network   5 % waiting",
        "  worker-1   5 % compute   5 % network  90 % waiting",
        "  no checkpoint for 5 s",
    ]


def test_loopback_status_page_is_marked_as_local() -> None:
    driver = peer("a-driver", driver=True, address="127.0.0.1:7002", status="127.0.0.1:41000")
    _, first, second, last = lines_of(driver, peer("b", address="b:7001"))
    assert first.endswith("  http://127.0.0.1:41000/ (on that host only)")
    assert second.endswith("  http://a:2/")
    assert last == "a run is waiting to start: see http://127.0.0.1:41000/ (on that host only)"
    assert lines_of(driver)[-1] == "a run is waiting to start: see http://127.0.0.1:41000/"


def test_non_training_phases_are_shown() -> None:
    for phase, activity in [
        ("initialize", "initializing the weights"),
        ("evaluate", "evaluating on the test data"),
        ("finished", "saving the model"),
    ]:
        run = state(run="r", phase=phase)
        assert lines_of(run=run)[-1] == f"run r: {activity}"


def test_problems_come_first_and_a_failed_checkpoint_does_not_count() -> None:
    saved = notice("checkpoint", "saved", error=None, elapsed=100.0)
    failed = notice("checkpoint", "failed", error="the disk is full", elapsed=700.0)
    run = state(saved, failed, run="r", elapsed=760.0, checkpoint={"directory": "d"})
    lines = lines_of(run=run, health={"problems": [{"kind": "no_leader", "message": "m"}]})
    assert lines[:2] == ["cluster lab: 1 peer, degraded", "  problem: m"]
    assert lines[-1] == "  last checkpoint 11 min ago"


def test_checkpoint_age_of_each_durable_table_is_shown() -> None:
    tables = {"kept": table(checkpoint_age=42.5), "volatile": table()}
    lines = lines_of(tables=tables)
    assert lines[2:] == ["table kept: last checkpoint 42 s ago", "no run in progress"]


def test_pending_run_is_shown() -> None:
    driver = peer("host-driver", driver=True)
    assert lines_of(peer("a"), driver)[-1] == "a run is waiting to start: see http://a:2/"
    assert lines_of()[-1] == "no run in progress"


def test_driver_and_drained_peers_are_marked() -> None:
    peers = [peer("d", driver=True), peer("s", "shard", leaving=True)]
    assert lines_of(*peers)[1:3] == [
        "  d  a:1  driver                       http://a:2/",
        "  s  a:1  shard (no slices), draining  http://a:2/",
    ]


def test_run_without_workers_says_where_they_went_and_that_it_waits() -> None:
    evicted = {"a": "graceful shutdown", "b": "no heartbeat"}
    run = state(
        run="r", workers={}, evicted=evicted, eviction_causes={"a": "left"}, waits_for="a worker"
    )
    assert lines_of(run=run)[2].endswith("pushes of any worker, 0 workers"), "it has no speed"
    assert lines_of(run=run)[3:] == [
        "  a left",
        "  evicted b: no heartbeat",
        "  waiting for a worker",
        "  no checkpoint for 5 s",
    ]


def test_each_active_and_queued_run_is_shown() -> None:
    runs = [
        listed(RunFacts("r", state(phase="initialize"))),
        listed(RunFacts("s", unreachable="unreachable: b:1 timed out")),
    ]
    queue = [{"name": "t", "waits_for": "2 workers, has 1"}, {"name": "u", "waits_for": "memory"}]
    assert lines_of(runs=runs, queue=queue)[2:] == [
        "run r: initializing the weights",
        "run s: unreachable: b:1 timed out",
        "run t: queued (1 of 2), waiting for 2 workers, has 1",
        "run u: queued (2 of 2), waiting for memory",
    ]


def test_a_shard_is_listed_with_its_placement_group() -> None:
    peers = [peer("laptop", "shard", placement_group="wifi")]
    assert "placement group wifi" in lines_of(*peers)[1]


def test_shard_that_holds_only_backups_is_listed_with_its_table() -> None:
    shards = [Member(name=name, incarnation=1, address=f"{name}:1") for name in "ab"]
    cluster_map = ClusterMap().with_table("t", TableSpec(size=3), shards, replicas=2)
    (line,) = format_tables(describe_tables(cluster_map, {}))
    assert line.endswith("2 replicas: 1 at a (a:1); backups: 1 at b")


def test_tables_of_clients_are_shown_with_their_values() -> None:
    shapes, arrays = split_value("v", np.zeros(1000, np.float16), exact=True)
    fields = {"shapes": shapes, "consistency": "bsp", "combine": "publish"}
    versioned = parse_table_spec("v", fields | packed_fields("v", shapes, arrays))
    shards = [member("a")]
    cluster_map = ClusterMap().with_run(RUN, shards).with_table("v", versioned, shards)
    tables = describe_tables(cluster_map.with_table("w", TableSpec(size=3), shards), {})
    assert lines_of(tables=tables)[2:] == [
        "clients' table v: 1,000 values, versioned, 1 replica",
        "clients' table w: 3 values, sgd, 1 replica",
    ]
    assert "  1,000 values  " in format_tables(tables)[1]


def test_the_last_run_is_shown_with_its_state_and_its_error() -> None:
    last = summarize_run(RunFacts("r", ending=Ending("failed", 60.0, "no worker is left")))
    assert lines_of(overview=last, time=100.0)[-3:] == [
        "no run in progress",
        "last run r, failed 40 s ago: has ended",
        "  no worker is left",
    ]

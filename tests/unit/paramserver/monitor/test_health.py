"""The causes that the leader gives for missing replicas, and the bounds of its report."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.base.identity import ChainOwner, new_identity
from paramserver.base.timing import PROBLEM_GRACE
from paramserver.cli.options import PeerOptions, without_zookeeper
from paramserver.cluster.leader.failover import repair_chains
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import PeerHealth, Problem
from paramserver.config.spec.table import TableSpec
from paramserver.monitor.health.assessment import (
    MAX_PROBLEMS_PER_KIND,
    Evidence,
    HealthTracker,
    degrading,
    merge_problems,
)
from paramserver.peer.peer import Peer
from tests.unit.paramserver.cluster.leader.test_decisions import RUN, member, present


def view_of(*tables: str, **roles: str) -> LeaderView:
    """Return a cluster whose tables should have two replicas, but are only on shard "a"."""
    cluster_map = ClusterMap()
    for name in tables:
        cluster_map = cluster_map.with_table(name, TableSpec(size=4), [member("a")], replicas=2)
    return LeaderView(present(a="shard", **roles), cluster_map, {})


def messages(evidence: Evidence) -> list[str]:
    tracker = HealthTracker()
    assert tracker.assess(evidence, 0.0) == []
    return [problem["message"] for problem in tracker.assess(evidence, PROBLEM_GRACE)]


def test_one_shard_is_too_few_unless_the_host_accepts_that() -> None:
    evidence = Evidence(view_of(*"tuvwx", driver=""), "a")
    assert messages(evidence) == [
        "table t, table u, table v and 2 more: only 1 of 2 replicas, because the cluster has "
        "1 shard: start another, or lower cluster.replicas"
    ]
    owner = PeerHealth([], [], {}, accepts_few_shards=True)
    assert messages(replace(evidence, reports={"driver": owner})) == []


@pytest.mark.parametrize(("keys", "accepts"), [({}, True), ({"replicas": 2}, False)])
def test_coordinator_accepts_few_shards_unless_replicas_are_set(
    keys: dict[str, int], accepts: bool
) -> None:
    sets = [f"cluster.{key}={value}" for key, value in keys.items()]
    config = without_zookeeper(PeerOptions(set_=sets).load())
    assert Peer(config, new_identity("a"), b"").health.own.accepts_few_shards == accepts
    assert not Peer(config, new_identity("b"), b"", join="a:1").health.own.accepts_few_shards


def test_a_peer_with_other_replicas_is_named_and_degrades_nothing() -> None:
    view = replace(view_of(b="shard", c="shard", driver=""), replicas=2)
    values = {"a": 2, "b": 3, "c": 2, "driver": None}
    reports = {name: PeerHealth([], [], {}, replicas=value) for name, value in values.items()}
    (message,) = messages(Evidence(view, "a", reports))
    assert message.startswith("peer b: cluster.replicas is 3, but new tables get the 2 of")
    assert degrading([Problem(kind="replicas_differ", message=message, peers=["b"])]) == []


def test_slow_copy_failing_copy_and_blocked_copy_are_told_apart() -> None:
    view = view_of("t", b="shard")
    copying = Evidence(replace(view, map=repair_chains(view)), "b")
    assert messages(copying)[0].endswith("because a new replica is still being copied to b")
    failing = replace(copying, snapshot_rejects={(member("b").id, ChainOwner("table", "t"))})
    assert "because copying to b fails" in messages(failing)[0]
    blocked = replace(failing, reports={"a": PeerHealth(["b:7000"], [], {})})
    assert messages(blocked)[0].endswith("because a cannot reach b at b:7000")


def test_draining_shard_is_named() -> None:
    view = view_of("t", b="shard")
    draining = {**view.present, "b": replace(view.present["b"], leaving=True)}
    (message,) = messages(Evidence(replace(view, present=draining), "a"))
    assert message.endswith("because b cannot hold slices while draining")


@pytest.mark.parametrize(("pause", "fate"), [(None, "the run ends"), (900.0, "is paused")])
def test_run_whose_driver_is_gone_is_reported(pause: float | None, fate: str) -> None:
    run = RUN.model_copy(update={"driver": tuple(member("d").id), "pause_timeout": pause})
    assert messages(Evidence(replace(view_of(d=""), runs={"r": run}), "a")) == []
    view = replace(view_of(), runs={"r": run})
    (message,) = messages(Evidence(view, "a"))
    assert message.startswith("run r: its driver d is gone")
    assert fate in message
    for harmless in (replace(view, quiesced=False), replace(view, outcomes=frozenset("r"))):
        assert messages(Evidence(harmless, "a")) == []


def test_problem_that_ends_within_the_grace_period_starts_over() -> None:
    tracker = HealthTracker()
    short = Evidence(view_of("t"), "a")
    for now, evidence in enumerate([short, short, Evidence(view_of(), "a"), short, short]):
        assert tracker.assess(evidence, now * PROBLEM_GRACE * 0.9) == []


def test_report_is_bounded_ordered_and_printable() -> None:
    many = [Problem(kind="peer_unreachable", message=f"{n}", peers=[f"p{n}"]) for n in range(999)]
    worst = Problem(kind="unavailable", message="a\nb\x1b" + "c" * 99_999, peers=[])
    merged = merge_problems(many, [worst], many)
    assert len(merged) == 1 + MAX_PROBLEMS_PER_KIND
    assert merged[0]["message"].startswith("a b c")
    assert merged[-1]["message"] == "992 more problems of kind peer_unreachable"
    assert len(str(merged)) < 2500


def test_problem_is_logged_again_only_if_it_blames_another_peer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    health = Peer(without_zookeeper(PeerOptions().load()), new_identity("a"), b"").health
    causes = {"b has left": ["b"], "b left and": ["b"], "copying": [], "c is unreachable": ["c"]}
    for cause, peers in causes.items():
        message = f"table t: only 1 of 2 replicas, because {cause}"
        health.own.problems[:] = [Problem(kind="under_replicated", message=message, peers=peers)]
        health._log_changes(driver=False)
    logged = [message.partition("because ")[2] for message in caplog.messages]
    assert logged == ["b has left", "c is unreachable"]

"""The text output of `paramserver status`."""

from __future__ import annotations

from typing import Any

from nodes.cli.status import _lines
from tests.harness.run_states import notice, state

LAB: dict[str, Any] = {
    "cluster": "lab",
    "problems": [],
    "tables": {},
    "shard_memory": {},
}


def peer(name: str, *roles: str, **more: Any) -> dict[str, Any]:
    known = {"address": "a:1", "status": "a:2", "device": "", "coordinator": False, "driver": False}
    return {
        "name": name,
        "roles": roles,
        "slices": 0,
        "backups": 0,
        "leaving": False,
        **known,
        **more,
    }


def only(run: Any) -> dict[str, Any]:
    return {"runs": [{"state": run}] if run else [], "queue": []}


def test_peers_and_progress_are_formatted() -> None:
    peers = [
        peer("w", "worker", device="abacus", address="lab:7000"),
        peer("both", "shard", "worker", slices=3),
        peer("launcher", coordinator=True),
        peer("idle"),
        peer("spare", "shard", backups=2),
        peer("third", "shard", slices=1, backups=2),
    ]
    run = state(
        run="digits-1", total_epochs=3, stragglers={"w": "its device hangs"}, consistency="bsp"
    )
    assert _lines({**LAB, "peers": peers, **only(run)}) == [
        "cluster lab: 6 peers, healthy",
        "  both      a:1       shard (3 primary slices), worker (unknown device)  http://a:2/",
        "  idle      a:1       no role                                            http://a:2/",
        "  launcher  a:1       coordinator                                        http://a:2/",
        "  spare     a:1       shard (2 backup slices)                            http://a:2/",
        "  third     a:1       shard (1 primary slice, 2 backup slices)           http://a:2/",
        "  w         lab:7000  worker (abacus)                                    http://a:2/",
        "run digits-1: epoch 3/3, step 1,234, loss 0.1234, accuracy 0.9721, "
        "9,872 examples/s on average, 2 workers",
        "  straggler w: its device hangs",
        "  no checkpoint for 5 s",
    ]


def test_time_of_each_active_worker_is_shown() -> None:
    times = {
        "worker-1": {"compute": 1.0, "network": 1.0, "waiting": 18.0},
        "worker-0": {"compute": 7.0, "network": 2.5, "waiting": 0.5},
        "gone": {"compute": 1.0, "network": 0.0, "waiting": 0.0},
    }
    run = state(run="r", time_breakdown={"workers": times})
    assert _lines({**LAB, "peers": [peer("a")], **only(run)})[3:] == [
        "  worker-0  70 % compute  25 % network   5 % waiting",
        "  worker-1   5 % compute   5 % network  90 % waiting",
        "  no checkpoint for 5 s",
    ]


def test_loopback_status_page_is_marked_as_local() -> None:
    driver = peer("a-driver", driver=True, address="127.0.0.1:7002", status="127.0.0.1:41000")
    found = {**LAB, "peers": [driver, peer("b", address="b:7001")], **only(None)}
    _, first, second, last = _lines(found)
    assert first.endswith("  http://127.0.0.1:41000/ (on that host only)")
    assert second.endswith("  http://a:2/")
    assert last == "a run is waiting to start: see http://127.0.0.1:41000/ (on that host only)"
    found["peers"] = [driver]
    assert _lines(found)[-1] == "a run is waiting to start: see http://127.0.0.1:41000/"


def test_non_training_phases_are_shown() -> None:
    for phase, activity in [
        ("initialize", "initializing the weights"),
        ("evaluate", "evaluating on the test data"),
        ("finished", "saving the model"),
    ]:
        run = state(run="r", phase=phase)
        assert _lines({**LAB, "peers": [peer("a")], **only(run)})[-1] == f"run r: {activity}"


def test_problems_come_first_and_a_failed_checkpoint_does_not_count() -> None:
    saved = notice("checkpoint", "saved", error=None, elapsed=100.0)
    failed = notice("checkpoint", "failed", error="the disk is full", elapsed=700.0)
    run = state(saved, failed, run="r", elapsed=760.0, checkpoint={"directory": "d"})
    lines = _lines({**LAB, "problems": [{"message": "m"}], "peers": [peer("a")], **only(run)})
    assert lines[:2] == ["cluster lab: 1 peer, degraded", "  problem: m"]
    assert lines[-1] == "  last checkpoint 11 min ago"


def test_checkpoint_age_of_each_durable_table_is_shown() -> None:
    tables = {"kept": {"checkpoint_age": 42.5}, "volatile": {"checkpoint_age": None}}
    lines = _lines({**LAB, "tables": tables, "peers": [peer("a")], **only(None)})
    assert lines[2:] == ["table kept: last checkpoint 42 s ago", "no run in progress"]


def test_pending_run_is_shown() -> None:
    found = {**LAB, "peers": [peer("a"), peer("host-driver", driver=True)], **only(None)}
    assert _lines(found)[-1] == "a run is waiting to start: see http://a:2/"
    found["peers"] = [peer("a")]
    assert _lines(found)[-1] == "no run in progress"


def test_driver_and_drained_peers_are_marked() -> None:
    peers = [peer("d", driver=True), peer("s", "shard", leaving=True)]
    assert _lines({**LAB, "peers": peers, **only(None)})[1:3] == [
        "  d  a:1  driver                       http://a:2/",
        "  s  a:1  shard (no slices), draining  http://a:2/",
    ]


def test_run_without_workers_says_where_they_went_and_that_it_waits() -> None:
    evicted = {"a": "graceful shutdown", "b": "no heartbeat"}
    run = state(run="r", workers={}, evicted=evicted, left=["a"], waits_for="a worker")
    assert _lines({**LAB, "peers": [peer("a")], **only(run)})[3:] == [
        "  a left",
        "  evicted b: no heartbeat",
        "  waiting for a worker",
        "  no checkpoint for 5 s",
    ]


def test_each_active_and_queued_run_is_shown() -> None:
    runs = [
        {"name": "r", "state": state(run="r", phase="initialize")},
        {"name": "s", "state": None, "error": "b:1 timed out"},
        {"name": "ended", "state": None, "error": None},
    ]
    queue = [{"name": "t", "waits_for": "2 workers, has 1"}, {"name": "u", "waits_for": "memory"}]
    assert _lines({**LAB, "peers": [peer("a")], "runs": runs, "queue": queue})[2:] == [
        "run r: initializing the weights",
        "run s: unreachable: b:1 timed out",
        "run t: queued (1 of 2), waiting for 2 workers, has 1",
        "run u: queued (2 of 2), waiting for memory",
    ]


def test_a_shard_is_listed_with_its_placement_group() -> None:
    peers = [peer("laptop", "shard", placement_group="wifi")]
    assert "placement group wifi" in _lines({**LAB, "peers": peers, **only(None)})[1]

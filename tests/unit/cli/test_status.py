"""`paramserver status` says in plain words what it found."""

from __future__ import annotations

from typing import Any

from nodes.cli.status import _lines
from tests.harness.run_states import state


def peer(name: str, *roles: str, **more: Any) -> dict[str, Any]:
    known = {"address": "a:1", "status": "a:2", "device": "", "coordinator": False, "driver": False}
    return {"name": name, "roles": roles, "slices": 0, "copies": 0, **known, **more}


def test_peers_and_progress_are_plain_words() -> None:
    peers = [
        peer("w", "worker", device="abacus", address="lab:7000"),
        peer("both", "shard", "worker", slices=3),
        peer("launcher", coordinator=True),
        peer("idle"),
        peer("spare", "shard", copies=2),
        peer("third", "shard", slices=1, copies=2),
    ]
    run = state(
        run="digits-1", total_epochs=3, stragglers={"w": "its device hangs"}, consistency="bsp"
    )
    assert _lines({"cluster": "lab", "peers": peers, "run": run}) == [
        "cluster lab: 6 peers",
        "  both      a:1       holds weights (3 slices), computes on its device  http://a:2/",
        "  idle      a:1       holds and computes nothing                        http://a:2/",
        "  launcher  a:1       hosts the coordinator                             http://a:2/",
        "  spare     a:1       holds weights (copies of 2 slices)                http://a:2/",
        "  third     a:1       holds weights (1 slice, copies of 2 slices)       http://a:2/",
        "  w         lab:7000  computes on abacus                                http://a:2/",
        "run digits-1: epoch 3/3, step 1,234, loss 0.1234, accuracy 0.9721, 9,872 examples/s, "
        "2 workers",
        "  straggler w: its device hangs",
    ]


def test_a_page_on_loopback_is_for_its_own_machine() -> None:
    driver = peer("a-driver", driver=True, address="127.0.0.1:7002", status="127.0.0.1:41000")
    found = {"cluster": "lab", "peers": [driver, peer("b", address="b:7001")], "run": None}
    _, first, second, last = _lines(found)
    assert first.endswith("  http://127.0.0.1:41000/ on its machine")
    assert second.endswith("  http://a:2/")
    assert last == "a run has yet to begin: see http://127.0.0.1:41000/ on its machine"
    found["peers"] = [driver]
    assert _lines(found)[-1] == "a run has yet to begin: see http://127.0.0.1:41000/"


def test_a_run_that_does_not_train_says_what_it_does() -> None:
    for phase, says in [
        ("initialize", "initializing the weights"),
        ("evaluate", "evaluating on the test data"),
        ("finished", "saving the model"),
    ]:
        run = state(run="r", phase=phase)
        assert _lines({"cluster": "lab", "peers": [peer("a")], "run": run})[-1] == f"run r: {says}"


def test_a_run_that_waits_is_not_said_to_be_none() -> None:
    found = {"cluster": "lab", "peers": [peer("a"), peer("host-driver", driver=True)], "run": None}
    assert _lines(found)[-1] == "a run has yet to begin: see http://a:2/"
    found["peers"] = [peer("a")]
    assert _lines(found)[-1] == "no run is under way"

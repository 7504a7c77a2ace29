"""What the operator of a peer reads: one line for one event, none for what passes in a moment."""

from __future__ import annotations

from typing import Any

from paramserver.coordination.members import MemberInfo
from paramserver.training.events.peer_log import Logbook, ObservedState
from tests.harness.run_states import state


def members(*names: str, **more: Any) -> dict[str, MemberInfo]:
    """Return members by name; the name says the role: worker-1."""
    found = {}
    for name in names:
        role = name.partition("-")[0]
        roles = {"peer": ("shard", "worker"), "spare": (), "driver": ()}.get(role, (role,))
        found[name] = MemberInfo(
            name=name,
            incarnation=more.get(name.replace("-", "_"), 1),
            address="127.0.0.1:1",
            roles=roles,
            driver=role == "driver",
        )
    return found


def test_a_name_that_says_no_role_gets_one() -> None:
    book = Logbook("a", "a:1", 4.0)
    here = {
        name: MemberInfo(name=name, incarnation=1, address="a:1", roles=roles)
        for name, roles in (("a", ()), ("b", ("worker",)), ("c", ("shard", "worker")), ("d", ()))
    }
    assert book.look(ObservedState(here, True, None, None), 1.0) == [
        "in the cluster with worker b, peer c, spare d (4 peers)"
    ]


class Reader:
    """Reads a logbook second by second; `now` is the time of the last look."""

    def __init__(self) -> None:
        self.book = Logbook("shard-0", "10.0.0.5:7000", 4.0)
        self.now = 0.0
        self.here = members("shard-0")
        self.connected = True
        self.run: dict[str, Any] | None = None

    def read(self, seconds: int = 1) -> list[str]:
        """Return the lines of so many looks, a second apart."""
        lines = []
        for _ in range(seconds):
            self.now += 1.0
            placed = (self.run["run"], self.run["attempt"]) if self.run is not None else None
            lines += self.book.look(
                ObservedState(self.here, self.connected, placed, self.run), self.now
            )
        return lines


def test_members_are_told_as_they_join_and_leave() -> None:
    reader = Reader()
    reader.here = {}
    assert reader.read() == [], "this peer has not registered yet"
    reader.here = members("shard-0", "worker-1")
    assert reader.read(3) == ["in the cluster with worker-1 (2 peers)"]
    reader.here = members("shard-0", "worker-1", "peer-2", "spare-3", "driver-4")
    assert reader.read(3) == ["peer-2, spare-3 joined (4 peers)"]
    reader.here = members("shard-0", "worker-1", "spare-3", worker_1=2)
    assert reader.read(3) == [
        "peer-2 is gone (3 peers)",
        "worker-1 started again (3 peers)",
    ]
    reader.here = members("shard-0", *(f"worker-{number}" for number in range(1000)), worker_1=2)
    assert reader.read() == [
        "spare-3 is gone (1,001 peers)",
        "999 peers joined (1,001 peers)",
    ]


def test_the_coordinator_is_told_once_as_gone_and_once_as_back() -> None:
    reader = Reader()
    reader.here = members("shard-0", "worker-1", "worker-2")
    reader.read()
    reader.connected = False
    assert reader.read() == []
    reader.connected = True
    assert reader.read(20) == [], "it was away for a moment"
    reader.connected = False
    assert reader.read(100) == [
        "the coordinator at 10.0.0.5:7000 is gone: waiting until it is back"
    ]
    reader.connected, reader.here = True, members("shard-0")
    assert reader.read(3) == ["the coordinator at 10.0.0.5:7000 is back"]
    reader.here = members("shard-0", "worker-1")
    assert reader.read(20) == ["worker-2 is gone (2 peers)"], "worker-1 only came back"


def run(**changes: Any) -> dict[str, Any]:
    """Return the state of a run as the peer with its scheduler has it."""
    return state(
        **{"run": "digits-1", "epochs": 0, "total_epochs": 6, "steps": 0, "loss": 0.5, **changes}
    )


def end(epoch: int) -> dict[str, Any]:
    return {
        "epoch": epoch,
        "steps": epoch,
        "metrics": {"loss": 1 / epoch},
        "pretraining": None,
        "seconds": epoch,
    }


def test_a_run_is_told_from_its_start_to_its_end() -> None:
    reader = Reader()
    reader.here = members("shard-0", "worker-0", "worker-1")
    reader.read()
    reader.run = run(phase="initialize")
    assert reader.read(5) == ["run digits-1 started"]
    reader.run = run(epoch_ends=[end(1)])
    assert reader.read(5) == ["epoch 1/6  step 1  loss 1.0000  1.0 s"]
    late = {"worker-1": "no work for 10.1 s"}
    reader.run = run(epoch_ends=[end(1)], late=late)
    assert reader.read(5) == ["worker-1 is late, so others do its work: no work for 10.1 s"]
    reader.run = run(epoch_ends=[end(1)])
    assert reader.read(5) == ["worker-1 works on run digits-1 again"]
    frozen = {"dropped": {"worker-1": "not heard of for 8.0 s"}, "workers": {"worker-0": {}}}
    reader.run = run(epoch_ends=[end(1)], **frozen)
    assert reader.read(5) == ["run digits-1 goes on without worker-1: not heard of for 8.0 s"]
    gone = {"dropped": {"worker-0": "its connection ended", **frozen["dropped"]}, "workers": {}}
    reader.run, reader.here = run(epoch_ends=[end(1)], **gone), members("shard-0", "worker-1")
    assert reader.read(5) == [
        "worker-0 is gone (2 peers)",
        "run digits-1 waits for a worker: it has none",
    ]
    done = {"phase": "finished", "status": "done", "epochs": 6, "stopped_because": None}
    reader.run = run(epoch_ends=[end(1), end(5), end(6)], **done)
    assert reader.read(5) == [
        "epoch 5/6  step 5  loss 0.2000  5.0 s",
        "epoch 6/6  step 6  loss 0.1667  6.0 s",
        "run digits-1 is done after 6 epochs, loss 0.5000",
    ]
    reader.run = None
    assert reader.read(5) == []


def test_a_run_that_ends_between_two_looks_is_told_with_its_last_epoch() -> None:
    book, here = Logbook("shard-0", "a:1", 4.0), members("shard-0")
    book.look(ObservedState(here, True, ("digits-1", 1), run(epoch_ends=[end(1)])), 1.0)
    done = {"phase": "finished", "status": "done", "epochs": 2, "stopped_because": None}
    last = run(epoch_ends=[end(1), end(2)], **done)
    assert book.look(ObservedState(here, True, None, last), 1.5) == [
        "epoch 2/6  step 2  loss 0.5000  2.0 s",
        "run digits-1 is done after 2 epochs, loss 0.5000",
    ]


def test_other_peers_know_when_a_run_starts_and_ends() -> None:
    book = Logbook("worker-0", "10.0.0.5:7000", 4.0)
    here, elsewhere = members("worker-0"), {"run": "digits-1", "at": "shard-0"}
    lines = [
        *book.look(ObservedState(here, True, ("digits-1", 2), elsewhere), 1.0),
        *book.look(ObservedState(here, True, ("digits-1", 2), elsewhere), 2.0),
        *book.look(
            ObservedState(here, True, ("iris-2", 1), {"run": "iris-2", "at": "shard-0"}), 3.0
        ),
        *book.look(ObservedState(here, True, None, None), 4.0),
    ]
    assert lines == [
        "run digits-1 goes on",
        "run digits-1 has ended",
        "run iris-2 started",
        "run iris-2 has ended",
    ]

"""A peer's operator log: one line per event, and none for brief glitches."""

from __future__ import annotations

from typing import Any

from paramserver.cluster.member_info import MemberInfo
from paramserver.monitor.events.peer_log import AttemptLog, MembershipLog
from tests.harness.run_states import FakeClock, epoch_end, notice, state


def members(*names: str, **more: Any) -> dict[str, MemberInfo]:
    """Return members by name; the prefix of a name is its role, as in worker-1."""
    found = {}
    for name in names:
        role = name.partition("-")[0]
        roles = {"peer": ("shard", "worker"), "candidate": (), "driver": ()}.get(role, (role,))
        found[name] = MemberInfo(
            name=name,
            incarnation=more.get(name.replace("-", "_"), 1),
            address="127.0.0.1:1",
            roles=roles,
            driver=role == "driver",
        )
    return found


def test_role_is_added_to_names_without_one() -> None:
    log = MembershipLog("a", 4.0)
    here = {
        name: MemberInfo(name=name, incarnation=1, address="a:1", roles=roles)
        for name, roles in (("a", ()), ("b", ("worker",)), ("c", ("shard", "worker")), ("d", ()))
    }
    assert list(log.update(here, True, 1.0)) == [
        "in the cluster with worker b, peer c, candidate d (4 peers)"
    ]


class Reader:
    """Polls a `MembershipLog` once per simulated second."""

    def __init__(self) -> None:
        self.log = MembershipLog("shard-0", 4.0)
        self.now = 0.0
        self.members = members("shard-0")
        self.connected = True

    def read(self, seconds: int = 1) -> list[str]:
        """Return the lines of the next `seconds` polls."""
        lines: list[str] = []
        for _ in range(seconds):
            self.now += 1.0
            lines += self.log.update(self.members, self.connected, self.now)
        return lines


def test_membership_changes_are_logged() -> None:
    reader = Reader()
    reader.members = {}
    assert reader.read() == [], "this peer has not registered yet"
    reader.members = members("shard-0", "worker-1")
    assert reader.read(3) == ["in the cluster with worker-1 (2 peers)"]
    reader.members = members("shard-0", "worker-1", "peer-2", "candidate-3", "driver-4")
    assert reader.read(3) == ["peer-2, candidate-3 joined (4 peers)"]
    reader.members = members("shard-0", "worker-1", "candidate-3", worker_1=2)
    assert reader.read(3) == [
        "peer-2 disconnected (3 peers)",
        "worker-1 restarted (3 peers)",
    ]
    reader.members = members("shard-0", *(f"worker-{number}" for number in range(1000)), worker_1=2)
    assert reader.read() == [
        "candidate-3 disconnected (1,001 peers)",
        "999 peers joined (1,001 peers)",
    ]


def test_members_get_time_to_reconnect_after_an_outage() -> None:
    reader = Reader()
    reader.members = members("shard-0", "worker-1", "worker-2")
    reader.read()
    reader.connected = False
    assert reader.read(100) == []
    reader.connected = True
    reader.members = members("shard-0")
    assert reader.read(3) == []
    reader.members = members("shard-0", "worker-1")
    assert reader.read(20) == ["worker-2 disconnected (2 peers)"], "worker-1 reconnected in time"


def run(*events: dict[str, Any], **changes: Any) -> Any:
    """Return a document of the run "digits-1"."""
    return state(*events, run="digits-1", loss=0.5, stopped_because=None, **changes)


def epoch(number: int) -> dict[str, Any]:
    return epoch_end(number, number, total_epochs=6, step=number, metrics={"loss": 1 / number})


def test_run_is_logged_from_start_to_end() -> None:
    lines = list[str]()
    clock = FakeClock()
    log = AttemptLog(lines.append, lines.append, clock)

    def read(document: Any) -> list[str]:
        lines.clear()
        for _ in range(5):
            clock.now += 1
            log.update(("digits-1", 1) if document is not None else None, document)
        return lines

    assert read(run(phase="initialize")) == ["run digits-1 started"]
    journal = [epoch(1)]
    assert read(run(*journal)) == ["epoch 1/6  step 1  loss 1.0000  1.0 s"]
    for kind in ("straggling", "recovered", "evicted"):
        journal.append(notice(kind, f"worker-1 {kind}"))
        assert read(run(*journal)) == [f"worker-1 {kind}"]
    assert read(run(*journal, workers={})) == ["run digits-1 is waiting for a worker"]
    assert read(run(*journal, epoch(5), epoch(6), phase="finished", status="done", epochs=6)) == [
        "epoch 5/6  step 5  loss 0.2000  5.0 s",
        "epoch 6/6  step 6  loss 0.1667  6.0 s",
        "run digits-1 finished after 6 epochs, loss 0.5000",
    ]
    assert read(None) == []


def test_a_restarted_peer_logs_only_new_events() -> None:
    lines: list[str] = []
    attempt = ("digits-1", 1)
    log = AttemptLog(lines.append, lines.append, under_way=[attempt])
    history = [epoch(1), notice("left", "worker-1 left")]
    log.update(attempt, {"run": "digits-1", "at": "shard-0"})
    log.update(attempt, run(*history))
    log.update(attempt, run(*history, notice("left", "worker-2 left")))
    assert lines == ["run digits-1 is in progress", "worker-2 left"]


def test_run_that_ends_between_polls_logs_its_last_epoch() -> None:
    lines: list[str] = []
    log = AttemptLog(lines.append, lines.append, FakeClock())
    log.update(("digits-1", 1), run(epoch(1)))
    log.update(None, run(epoch(1), epoch(2), phase="finished", status="done"))
    assert lines[2:] == [
        "epoch 2/6  step 2  loss 0.5000  2.0 s",
        "run digits-1 finished after 2 epochs, loss 0.5000",
    ]


def test_peers_without_the_scheduler_log_start_and_end() -> None:
    lines: list[str] = []
    log = AttemptLog(lines.append, lines.append, FakeClock())
    for attempt in (("digits-1", 2), ("digits-1", 2), ("iris-2", 1)):
        log.update(attempt, {"run": attempt[0], "at": "shard-0"})
    log.update(None, None)
    assert lines == [
        "run digits-1 resumed",
        "run digits-1 ended",
        "run iris-2 started",
        "run iris-2 ended",
    ]

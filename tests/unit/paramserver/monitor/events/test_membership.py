"""Changes of the members and the leader: one line per event, and none for brief glitches."""

from __future__ import annotations

from typing import Any

from paramserver.base.identity import PeerId
from paramserver.coordination.member_info import MemberInfo
from paramserver.monitor.events.membership import MembershipLog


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
    here = {
        name: MemberInfo(name=name, incarnation=1, address="a:1", roles=roles)
        for name, roles in (("a", ()), ("b", ("worker",)), ("c", ("shard", "worker")), ("d", ()))
    }
    assert MembershipLog("a", 4.0).update(here, PeerId("c", 1), 1.0, connected=True) == (
        "in the cluster with worker b, peer c, candidate d (4 peers); the leader is c"
    )


class Reader:
    """Polls the `MembershipLog` of the first of ``names`` once per simulated second."""

    def __init__(self, *names: str) -> None:
        self.log = MembershipLog(names[0], 4.0)
        self.now = 0.0
        self.members = members(*names)
        self.leader: str | None = "shard-0"
        self.connected = True

    def read(self, seconds: int = 3) -> list[str]:
        """Return the lines of the next `seconds` polls."""
        leader = PeerId(self.leader, 1) if self.leader else None
        lines = []
        for _ in range(seconds):
            self.now += 1.0
            lines.append(self.log.update(self.members, leader, self.now, connected=self.connected))
        return [line for line in lines if line is not None]


def test_membership_changes_are_logged() -> None:
    reader = Reader("shard-0")
    reader.members = {}
    assert reader.read() == [], "this peer has not registered yet"
    reader.members = members("shard-0")
    reader.leader = None
    assert reader.read() == [], "this peer has not read the election yet"
    reader.leader = "shard-0"
    assert reader.read() == ["shard-0 was elected leader"]
    reader.members = members("shard-0", "worker-1", "peer-2", "driver-3")
    assert reader.read() == ["worker-1, peer-2 joined the cluster (3 peers); the leader is shard-0"]
    reader.members = members("shard-0", "worker-1", worker_1=2)
    assert reader.read() == [
        "peer-2 left the cluster, and worker-1 restarted (2 peers); the leader is shard-0"
    ]
    reader.members = members("shard-0", *(f"worker-{number}" for number in range(1000)), worker_1=2)
    assert reader.read() == ["999 peers joined the cluster (1,001 peers); the leader is shard-0"]


def test_loss_of_the_leader_and_the_election_share_a_line() -> None:
    reader = Reader("driver-9", "shard-0", "shard-1", "worker-2")
    assert reader.read() == [], "a driver introduces no cluster"
    reader.leader = "shard-1"
    assert reader.read(1) == []
    del reader.members["shard-0"]
    assert reader.read(9) == ["shard-0 left the cluster (2 peers); shard-1 was elected leader"]
    reader.leader = None
    assert reader.read() == ["the cluster has no leader"]
    reader.leader = "worker-2"
    assert reader.read() == ["worker-2 was elected leader"]


def test_peer_that_registers_again_at_once_is_not_logged() -> None:
    reader = Reader("shard-0", "worker-1")
    reader.read()
    for _ in range(2):
        worker = reader.members.pop("worker-1")
        assert reader.read(1) == []
        reader.members["worker-1"] = worker
        assert reader.read() == []


def test_members_get_time_to_reconnect_after_an_outage() -> None:
    reader = Reader("shard-0", "worker-1", "worker-2")
    reader.read()
    reader.connected = False
    assert reader.read(100) == []
    reader.connected = True
    reader.members = members("shard-0")
    assert reader.read() == []
    reader.members = members("shard-0", "worker-1")
    assert reader.read(20) == ["worker-2 left the cluster (2 peers); the leader is shard-0"]

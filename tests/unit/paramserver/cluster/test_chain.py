"""The chain replication state machine, step by step."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import (
    READ_LEASE_DURATION,
    ChangeBatch,
    Position,
    Replica,
    ReplicaRole,
)
from paramserver.errors import Moved, NotReady, Rejected

A, B, C = (PeerId(name, 1) for name in "abc")


def primary(
    chain_version: int = 1, successor: PeerId | None = B, *, successor_joining: bool = False
) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.PRIMARY, successor, successor_joining))


def backup(chain_version: int = 1, successor: PeerId | None = None) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.BACKUP, successor))


def sent(replica: Replica[str], now: float = 0.0) -> ChangeBatch[str]:
    batch = replica.next_batch(now)
    assert batch is not None
    return batch


def test_changes_are_batched_while_a_batch_is_in_flight() -> None:
    first = primary()
    second = backup()
    assert first.append("x") == 1
    one = sent(first)
    first.append("y")
    first.append("z")
    assert first.next_batch(0.0) is None
    assert second.receive(one) == ("x",)
    first.on_ack(one)
    assert first.commit_index == 1
    assert second.receive(sent(first)) == ("y", "z")
    assert "backup, successor None, chain version 1, 3 of 3 changes committed" in repr(second)


def test_change_commits_once_the_tail_has_it() -> None:
    first = primary()
    second = backup(successor=C)
    third = backup()
    first.append("x")
    one = sent(first)
    assert second.receive(one) == ("x",)
    batch_seq = second.request_ack()
    assert not second.is_acked(batch_seq)
    two = sent(second)
    assert third.receive(two) == ("x",)
    assert third.is_acked(third.request_ack())
    second.on_ack(two)
    assert second.is_acked(batch_seq)
    first.on_ack(one)
    assert first.commit_index == second.commit_index == third.commit_index == 1


def test_heartbeat_renews_the_lease_without_pending_changes() -> None:
    first = primary()
    second = backup()
    first.append("x")
    assert first.next_heartbeat(0.0) is None, "no ack was requested"
    first.request_ack()
    heartbeat = first.next_heartbeat(5.0)
    assert heartbeat == ChangeBatch(1, 1, 0, 0, ())
    assert first.next_heartbeat(5.0) is None, "a batch is in flight"
    assert second.receive(heartbeat) is None
    first.on_ack(heartbeat)
    assert first.has_read_lease(5.0)
    assert (first.commit_index, second.receive(sent(first))) == (0, ("x",))


def test_new_primary_resends_uncommitted_changes() -> None:
    second = backup(successor=C)
    third = backup()
    second.receive(ChangeBatch(1, 1, 0, 2, ("x", "y")))
    with pytest.raises(Moved, match="is not the primary"):
        second.append("z")
    second.reconfigure(Position(2, ReplicaRole.PRIMARY, C))
    assert (second.commit_index, second.append("z")) == (0, 3)
    with pytest.raises(NotReady, match="chain version 2"):
        third.receive(batch := sent(second))
    third.reconfigure(Position(2, ReplicaRole.BACKUP))
    assert third.receive(batch) == ("x", "y", "z")
    with pytest.raises(Moved, match="outdated chain version 1") as caught:
        third.receive(ChangeBatch(1, 2, 2, 3, ("lost",)))
    assert caught.value.detail["chain_version"] == 2


def test_duplicate_batch_is_ignored_and_gap_is_rejected() -> None:
    second = backup()
    second.receive(ChangeBatch(1, 1, 0, 2, ("x", "y")))
    assert second.receive(ChangeBatch(1, 1, 0, 1, ("x",))) is None
    assert second.receive(ChangeBatch(1, 2, 1, 3, ("y", "z"))) == ("z",)
    with pytest.raises(Rejected, match="missing .* index 4"):
        second.receive(ChangeBatch(1, 3, 4, 5, ("v",)))
    with pytest.raises(Rejected, match="does not accept batches"):
        primary().receive(ChangeBatch(1, 1, 0, 1, ("x",)))


def test_joining_replica_catches_up_from_a_snapshot() -> None:
    first = primary(successor=None)
    joining = Replica[str](Position(2, ReplicaRole.JOINING))
    first.append("x")
    assert first.commit_index == 1
    first.reconfigure(Position(2, ReplicaRole.PRIMARY, B, successor_joining=True))
    snapshot = sent(first)
    assert (snapshot.prev_index, snapshot.last_index, snapshot.changes) == (None, 1, ())
    first.append("y")
    assert first.commit_index == 2, "commits do not wait for the joining replica yet"
    with pytest.raises(Rejected, match="no snapshot"):
        joining.reconfigure(Position(3, ReplicaRole.PRIMARY))
    with pytest.raises(Rejected, match="is missing changes"):
        joining.receive(ChangeBatch(2, 1, 0, 1, ("x",)))
    assert joining.receive(snapshot) == ()
    first.on_ack(snapshot)
    assert not first.successor_caught_up, "it lacks a committed change"
    first.append("z")
    assert first.commit_index == 2
    rest = sent(first)
    assert joining.receive(rest) == ("y", "z")
    first.on_ack(rest)
    assert first.successor_caught_up
    assert first.commit_index == joining.last_index == 3


def test_ack_from_a_replaced_joining_replica_is_ignored() -> None:
    first = primary(successor_joining=True)
    snapshot = sent(first)
    first.reconfigure(Position(2, ReplicaRole.PRIMARY, C, successor_joining=True))
    again = sent(first)
    first.on_ack(snapshot)
    assert not first.successor_caught_up
    first.on_ack(again)
    assert first.successor_caught_up


def test_confirmation_renews_the_read_lease_from_its_sending() -> None:
    first = primary()
    version = first.position.chain_version
    first.request_ack()
    slow = sent(first, 0.0)
    first.renew_lease(version - 1, 5.0)
    assert not first.has_read_lease(5.0), "another chain was confirmed"
    first.renew_lease(version, 5.0)
    first.on_ack(slow)
    assert first.has_read_lease(5.0 + READ_LEASE_DURATION)
    assert not first.has_read_lease(5.1 + READ_LEASE_DURATION)
    first.reconfigure(first.position._replace(chain_version=version + 1, handoff=True))
    first.renew_lease(version + 1, 9.0)
    assert not first.has_read_lease(9.0), "the snapshot of the handoff is not acknowledged yet"


def test_read_lease_expires_without_acks() -> None:
    first = primary()
    assert not first.has_read_lease(0.0), "no batch was acknowledged yet"
    first.request_ack()
    first.on_failure(sent(first, 0.0))
    batch = sent(first, 1.0)
    assert batch.changes == ()
    first.on_ack(batch)
    assert first.has_read_lease(1.0 + READ_LEASE_DURATION)
    assert not first.has_read_lease(1.1 + READ_LEASE_DURATION)
    assert first.next_batch(9.0) is None, "no ack was requested"
    assert not backup().has_read_lease(0.0)
    assert primary(successor=None).has_read_lease(9.0), "a sole replica needs no lease"


@pytest.mark.parametrize("lags", [[0], [1000, 100, 10, 1], [1000, 900], [20, 30]])
def test_commits_wait_for_a_joining_replica_once_it_is_close_or_stops_gaining(
    lags: list[int],
) -> None:
    tail = primary(successor_joining=True)
    for lag in lags:
        batch = sent(tail)
        for _ in range(lag):
            tail.append("x")
        assert tail.commit_index == tail.last_index
        assert not tail.successor_caught_up
        tail.on_ack(batch)
    assert tail.append("y") > tail.commit_index
    tail.on_ack(sent(tail))
    assert tail.successor_caught_up

"""A member's part of a chain, step by step."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import READ_LEASE_DURATION, Batch, Position, Replica, ReplicaRole
from paramserver.errors import Moved, NotReady, Rejected

A, B, C = (PeerId(name, 1) for name in "abc")


def primary(
    chain_version: int = 1, successor: PeerId | None = B, *, successor_joining: bool = False
) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.PRIMARY, successor, successor_joining))


def backup(chain_version: int = 1, successor: PeerId | None = None) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.BACKUP, successor))


def sent(replica: Replica[str], now: float = 0.0) -> Batch[str]:
    batch = replica.next_batch(now)
    assert batch is not None
    return batch


def test_changes_that_come_while_a_batch_is_under_way_leave_together() -> None:
    first, second = primary(), backup()
    assert first.append("x") == 1
    one = sent(first)
    first.append("y")
    first.append("z")
    assert first.next_batch(0.0) is None
    assert second.receive(one) == ("x",)
    first.on_ack(one)
    assert first.commit_index == 1
    assert second.receive(sent(first)) == ("y", "z")
    assert "backup before none under chain version 1, 3 of 3 changes settled" in repr(second)


def test_a_change_is_settled_once_the_last_member_holds_it() -> None:
    first, second, third = primary(), backup(successor=C), backup()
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


def test_the_chain_chain_version_can_be_confirmed_without_the_changes_that_wait() -> None:
    first, second = primary(), backup()
    first.append("x")
    assert first.next_heartbeat(0.0) is None, "nothing was asked"
    first.request_ack()
    question = first.next_heartbeat(5.0)
    assert question == Batch(1, 1, 0, 0, ())
    assert first.next_heartbeat(5.0) is None, "one is under way"
    assert second.receive(question) is None
    first.on_ack(question)
    assert first.has_read_lease(5.0)
    assert (first.commit_index, second.receive(sent(first))) == (0, ("x",))


def test_the_next_member_goes_on_with_what_is_not_settled() -> None:
    second, third = backup(successor=C), backup()
    second.receive(Batch(1, 1, 0, 2, ("x", "y")))
    with pytest.raises(Moved, match="is not the primary"):
        second.append("z")
    second.reconfigure(Position(2, ReplicaRole.PRIMARY, C))
    assert (second.commit_index, second.append("z")) == (0, 3)
    with pytest.raises(NotReady, match="has yet to learn of chain version 2"):
        third.receive(batch := sent(second))
    third.reconfigure(Position(2, ReplicaRole.BACKUP))
    assert third.receive(batch) == ("x", "y", "z")
    with pytest.raises(Moved, match="a batch of chain version 1 came to") as caught:
        third.receive(Batch(1, 2, 2, 3, ("lost",)))
    assert caught.value.detail["chain_version"] == 2


def test_a_repeat_brings_nothing_and_a_gap_is_refused() -> None:
    second = backup()
    second.receive(Batch(1, 1, 0, 2, ("x", "y")))
    assert second.receive(Batch(1, 1, 0, 1, ("x",))) is None
    assert second.receive(Batch(1, 2, 1, 3, ("y", "z"))) == ("z",)
    with pytest.raises(Rejected, match="lacks changes before a batch that begins after 4"):
        second.receive(Batch(1, 3, 4, 5, ("v",)))
    with pytest.raises(Rejected, match="which takes none"):
        primary().receive(Batch(1, 1, 0, 1, ("x",)))


def test_a_newcomer_is_waited_for_from_its_image_on_and_joins_once_it_lacks_nothing() -> None:
    first, joining = primary(successor=None), Replica[str](Position(2, ReplicaRole.JOINING))
    first.append("x")
    assert first.commit_index == 1
    first.reconfigure(Position(2, ReplicaRole.PRIMARY, B, successor_joining=True))
    image = sent(first)
    assert (image.prev_index, image.last_index, image.changes) == (None, 1, ())
    first.append("y")
    assert first.commit_index == 2, "the newcomer is not waited for yet"
    with pytest.raises(Rejected, match="is not filled, so it cannot be the primary"):
        joining.reconfigure(Position(3, ReplicaRole.PRIMARY))
    with pytest.raises(Rejected, match="lacks changes"):
        joining.receive(Batch(2, 1, 0, 1, ("x",)))
    assert joining.receive(image) == ()
    first.on_ack(image)
    assert not first.successor_caught_up, "it lacks a change that is settled"
    first.append("z")
    assert first.commit_index == 2
    rest = sent(first)
    assert joining.receive(rest) == ("y", "z")
    first.on_ack(rest)
    assert first.successor_caught_up
    assert first.commit_index == joining.last_index == 3


def test_the_answer_of_an_earlier_newcomer_says_nothing_of_the_next() -> None:
    first = primary(successor_joining=True)
    image = sent(first)
    first.reconfigure(Position(2, ReplicaRole.PRIMARY, C, successor_joining=True))
    again = sent(first)
    first.on_ack(image)
    assert not first.successor_caught_up
    first.on_ack(again)
    assert first.successor_caught_up


def test_a_primary_shows_nothing_once_its_chain_is_silent() -> None:
    first = primary()
    assert not first.has_read_lease(0.0), "its chain has yet to confirm the chain version"
    first.request_ack()
    first.on_failure(sent(first, 0.0))
    batch = sent(first, 1.0)
    assert batch.changes == ()
    first.on_ack(batch)
    assert first.has_read_lease(1.0 + READ_LEASE_DURATION)
    assert not first.has_read_lease(1.1 + READ_LEASE_DURATION)
    assert first.next_batch(9.0) is None, "nobody asks"
    assert not backup().has_read_lease(0.0)
    assert primary(successor=None).has_read_lease(9.0), "there is no other copy to serve"

"""A member's part of a chain, step by step."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import CONFIRMED_FOR, Batch, Position, Replica, ReplicaRole
from paramserver.errors import Moved, NotReady, Rejected

A, B, C = (PeerId(name, 1) for name in "abc")


def primary(
    chain_version: int = 1, successor: PeerId | None = B, *, fills: bool = False
) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.PRIMARY, successor, fills))


def backup(chain_version: int = 1, successor: PeerId | None = None) -> Replica[str]:
    return Replica(Position(chain_version, ReplicaRole.BACKUP, successor))


def sent(replica: Replica[str], now: float = 0.0) -> Batch[str]:
    batch = replica.next_batch(now)
    assert batch is not None
    return batch


def test_changes_that_come_while_a_batch_is_under_way_leave_together() -> None:
    first, second = primary(), backup()
    assert first.record("x") == 1
    one = sent(first)
    first.record("y")
    first.record("z")
    assert first.next_batch(0.0) is None
    assert second.take(one) == ("x",)
    first.answered(one)
    assert first.settled == 1
    assert second.take(sent(first)) == ("y", "z")
    assert "backup before none under chain version 1, 3 of 3 changes settled" in repr(second)


def test_a_change_is_settled_once_the_last_member_holds_it() -> None:
    first, second, third = primary(), backup(successor=C), backup()
    first.record("x")
    one = sent(first)
    assert second.take(one) == ("x",)
    turn = second.ask()
    assert not second.has_answered(turn)
    two = sent(second)
    assert third.take(two) == ("x",)
    assert third.has_answered(third.ask())
    second.answered(two)
    assert second.has_answered(turn)
    first.answered(one)
    assert first.settled == second.settled == third.settled == 1


def test_the_chain_chain_version_can_be_confirmed_without_the_changes_that_wait() -> None:
    first, second = primary(), backup()
    first.record("x")
    assert first.next_question(0.0) is None, "nothing was asked"
    first.ask()
    question = first.next_question(5.0)
    assert question == Batch(1, 1, 0, 0, ())
    assert first.next_question(5.0) is None, "one is under way"
    assert second.take(question) is None
    first.answered(question)
    assert first.may_show(5.0)
    assert (first.settled, second.take(sent(first))) == (0, ("x",))


def test_the_next_member_goes_on_with_what_is_not_settled() -> None:
    second, third = backup(successor=C), backup()
    second.take(Batch(1, 1, 0, 2, ("x", "y")))
    with pytest.raises(Moved, match="is not the primary"):
        second.record("z")
    second.move(Position(2, ReplicaRole.PRIMARY, C))
    assert (second.settled, second.record("z")) == (0, 3)
    with pytest.raises(NotReady, match="has yet to learn of chain version 2"):
        third.take(batch := sent(second))
    third.move(Position(2, ReplicaRole.BACKUP))
    assert third.take(batch) == ("x", "y", "z")
    with pytest.raises(Moved, match="a batch of chain version 1 came to") as caught:
        third.take(Batch(1, 2, 2, 3, ("lost",)))
    assert caught.value.detail["chain_version"] == 2


def test_a_repeat_brings_nothing_and_a_gap_is_refused() -> None:
    second = backup()
    second.take(Batch(1, 1, 0, 2, ("x", "y")))
    assert second.take(Batch(1, 1, 0, 1, ("x",))) is None
    assert second.take(Batch(1, 2, 1, 3, ("y", "z"))) == ("z",)
    with pytest.raises(Rejected, match="lacks changes before a batch that begins after 4"):
        second.take(Batch(1, 3, 4, 5, ("v",)))
    with pytest.raises(Rejected, match="which takes none"):
        primary().take(Batch(1, 1, 0, 1, ("x",)))


def test_a_newcomer_is_waited_for_from_its_image_on_and_joins_once_it_lacks_nothing() -> None:
    first, newcomer = primary(successor=None), Replica[str](Position(2, ReplicaRole.FILLING))
    first.record("x")
    assert first.settled == 1
    first.move(Position(2, ReplicaRole.PRIMARY, B, fills=True))
    image = sent(first)
    assert (image.after, image.number, image.changes) == (None, 1, ())
    first.record("y")
    assert first.settled == 2, "the newcomer is not waited for yet"
    with pytest.raises(Rejected, match="is not filled, so it cannot be the primary"):
        newcomer.move(Position(3, ReplicaRole.PRIMARY))
    with pytest.raises(Rejected, match="lacks changes"):
        newcomer.take(Batch(2, 1, 0, 1, ("x",)))
    assert newcomer.take(image) == ()
    first.answered(image)
    assert not first.has_filled, "it lacks a change that is settled"
    first.record("z")
    assert first.settled == 2
    rest = sent(first)
    assert newcomer.take(rest) == ("y", "z")
    first.answered(rest)
    assert first.has_filled
    assert first.settled == newcomer.number == 3


def test_the_answer_of_an_earlier_newcomer_says_nothing_of_the_next() -> None:
    first = primary(fills=True)
    image = sent(first)
    first.move(Position(2, ReplicaRole.PRIMARY, C, fills=True))
    again = sent(first)
    first.answered(image)
    assert not first.has_filled
    first.answered(again)
    assert first.has_filled


def test_a_primary_shows_nothing_once_its_chain_is_silent() -> None:
    first = primary()
    assert not first.may_show(0.0), "its chain has yet to confirm the chain version"
    first.ask()
    first.failed(sent(first, 0.0))
    batch = sent(first, 1.0)
    assert batch.changes == ()
    first.answered(batch)
    assert first.may_show(1.0 + CONFIRMED_FOR)
    assert not first.may_show(1.1 + CONFIRMED_FOR)
    assert first.next_batch(9.0) is None, "nobody asks"
    assert not backup().may_show(0.0)
    assert primary(successor=None).may_show(9.0), "there is no other copy to serve"

"""A run in its chain: who learns of what, and what a member that takes over goes on with."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.errors import BadMessage, Moved
from paramserver.scheduler.commands.events import Event, Tick
from paramserver.scheduler.commands.instructions import Assign, Instruction
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.wire.messages.scheduler import Microbatches, Work
from tests.harness.runs import SUMS, A, B, report, spec

SPEC = spec("bsp", microbatches=2, timeout=10.0)
SECOND, THIRD = PeerId("second", 1), PeerId("third", 1)


def ignore() -> None:
    """Nothing is sent by itself here."""


def primary(successor: PeerId | None = SECOND, *, fills: bool = False) -> ReplicatedRun:
    return ReplicatedRun(SPEC, Position(1, ReplicaRole.PRIMARY, successor, fills), 1000.0, ignore)


def backup(role: ReplicaRole = ReplicaRole.BACKUP) -> ReplicatedRun:
    return ReplicatedRun(SPEC, Position(1, role), 7.0, ignore)


def said(member: ReplicatedRun) -> list[Instruction]:
    return [one for handled in member.settled() for one in handled.instructions]


def pass_on(sender: ReplicatedRun, receiver: ReplicatedRun) -> None:
    batch = sender.replica.next_batch(0.0)
    assert batch is not None
    receiver.take(batch, sender.image() if batch.prev_index is None else b"")
    sender.replica.on_ack(batch)


def work_of(who: PeerId, instructions: list[Instruction]) -> Work | None:
    found = [one.work for one in instructions if isinstance(one, Assign) and one.worker == who]
    return found[-1] if found else None


def begin(member: ReplicatedRun, now: float) -> None:
    """Let two workers join and training begin."""
    events: list[Event] = [
        report(A, wants_work=True),
        report(B, wants_work=True),
        report(A, initialized=True, wants_work=True),
    ]
    for event in events:
        member.handle(event, now)


def test_what_a_run_says_waits_until_all_members_hold_the_command() -> None:
    first, second = primary(), backup()
    begin(first, 1001.0)
    assert not said(first)
    pass_on(first, second)
    assert isinstance(work_of(B, said(first)), Microbatches)
    assert not said(first), "it is said once"
    assert not said(second), "a backup says nothing"
    with pytest.raises(Moved):
        second.handle(Tick(), 8.0)


def test_the_next_scheduler_assigns_what_was_not_received_to_the_same_worker() -> None:
    first, second = primary(), backup()
    begin(first, 1001.0)
    pass_on(first, second)
    mine = work_of(A, said(first))
    assert isinstance(mine, Microbatches)
    (microbatch, start, stop) = mine.microbatches[0]
    done = report(A, microbatches=[(mine.step, microbatch, stop - start, SUMS)], wants_work=True)
    first.handle(done, 1002.0)
    pass_on(first, second)  # and the first one dies before it answers

    second.move(Position(2, ReplicaRole.PRIMARY), 50.0)
    second.handle(done, 50.0)
    assert second.run.workers.active[A].examples == stop - start, "the report counts once"
    second.handle(report(B, wants_work=True, number=0), 50.0)
    theirs = work_of(B, said(second))
    assert isinstance(theirs, Microbatches)
    assert theirs.step == mine.step
    assert theirs.microbatches != mine.microbatches


def test_a_failover_counts_as_silence_of_no_worker() -> None:
    first, second = primary(), backup()
    begin(first, 1003.0)
    pass_on(first, second)
    second.move(Position(2, ReplicaRole.PRIMARY), 500.0)
    assert second.time(500.0) == 3.0
    second.handle(Tick(), 501.0)
    assert [*second.run.workers.active] == [A, B]
    second.handle(Tick(), 501.0 + second.run.workers.heartbeat_timeout)
    assert not second.run.workers.active


def test_a_newcomer_goes_on_from_an_image() -> None:
    first, newcomer = primary(fills=True), backup(ReplicaRole.JOINING)
    begin(first, 1001.0)
    assert said(first), "the run does not wait for a newcomer that has no image yet"
    batch = first.replica.next_batch(0.0)
    assert batch is not None
    for brought in (b"", b"[]", b"{}", first.image()[:-1]):
        with pytest.raises(BadMessage):
            newcomer.take(batch, brought)
    first.replica.on_failure(batch)
    pass_on(first, newcomer)
    first.handle(Tick(), 1002.0)
    pass_on(first, newcomer)
    assert newcomer.replica.last_index == newcomer.run.commands == 4
    assert newcomer.run == first.run


def test_a_deposed_scheduler_says_nothing_more() -> None:
    first = primary()
    begin(first, 1001.0)
    first.move(Position(2, ReplicaRole.JOINING), 1002.0)
    assert not said(first)

"""The replicated state machine: commit, failover and catch-up."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.errors import BadMessage, Moved
from paramserver.scheduler.machine.events import Event, Tick
from paramserver.scheduler.machine.instructions import Assign, Instruction
from paramserver.scheduler.messages import StepPlan, Work
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from tests.harness.runs import A, B, report, spec, waits_at

SPEC = spec("bsp", microbatches=2, timeout=10.0)
SECOND = PeerId("second", 1)
THIRD = PeerId("third", 1)


def ignore() -> None:
    """Do nothing: these tests send batches explicitly."""


def primary(successor: PeerId | None = SECOND, *, joining: bool = False) -> ReplicatedRun:
    return ReplicatedRun(SPEC, Position(1, ReplicaRole.PRIMARY, successor, joining), 1000.0, ignore)


def backup(role: ReplicaRole = ReplicaRole.BACKUP) -> ReplicatedRun:
    return ReplicatedRun(SPEC, Position(1, role), 7.0, ignore)


def committed_instructions(member: ReplicatedRun) -> list[Instruction]:
    return [one for handled in member.pop_committed() for one in handled.instructions]


def replicate(sender: ReplicatedRun, receiver: ReplicatedRun) -> None:
    batch = sender.replica.next_batch(0.0)
    assert batch is not None
    receiver.receive(batch, sender.snapshot() if batch.prev_index is None else b"")
    sender.replica.on_ack(batch)


def work_of(who: PeerId, instructions: list[Instruction]) -> Work | None:
    found = [one.work for one in instructions if isinstance(one, Assign) and one.worker == who]
    return found[-1] if found else None


def start_training(member: ReplicatedRun, now: float) -> None:
    """Add two workers and start training."""
    events: list[Event] = [
        report(A, wants_work=True),
        report(B, wants_work=True),
        report(A, initialized=True, wants_work=True),
    ]
    for event in events:
        member.handle(event, now)


def test_instructions_wait_for_commit() -> None:
    first = primary()
    second = backup()
    start_training(first, 1001.0)
    assert not committed_instructions(first)
    replicate(first, second)
    assert isinstance(work_of(B, committed_instructions(first)), StepPlan)
    assert not committed_instructions(first), "instructions are yielded once"
    assert not committed_instructions(second), "a backup yields no instructions"
    with pytest.raises(Moved):
        second.handle(Tick(), 8.0)


def test_new_primary_keeps_assignments_and_deduplicates_reports() -> None:
    first = primary()
    second = backup()
    start_training(first, 1001.0)
    replicate(first, second)
    mine = work_of(A, committed_instructions(first))
    assert isinstance(mine, StepPlan)
    done = report(A, pushes=(0, 1, 0), **waits_at(mine, 0))
    first.handle(done, 1002.0)
    replicate(first, second)  # then the primary dies before replying

    second.reconfigure(Position(2, ReplicaRole.PRIMARY), 50.0)
    second.handle(done, 50.0)
    assert second.run.workers.active[A].examples == 8
    assert second.run.statistics.pushes[1] == 1, "the report counts once"
    second.handle(report(B, wants_work=True, number=0), 50.0)
    theirs = work_of(B, committed_instructions(second))
    assert isinstance(theirs, StepPlan)
    window = mine.windows[0].window
    assert {*mine.windows[0].ranges, *theirs.windows[0].ranges} == {(0, 1), (1, 2)}
    assert theirs.windows[0].window == window


def test_failover_time_does_not_count_against_heartbeats() -> None:
    first = primary()
    second = backup()
    start_training(first, 1003.0)
    replicate(first, second)
    second.reconfigure(Position(2, ReplicaRole.PRIMARY), 500.0)
    assert second.time(500.0) == 3.0
    second.handle(Tick(), 501.0)
    assert [*second.run.workers.active] == [A, B]
    second.handle(Tick(), 501.0 + second.run.workers.heartbeat_timeout)
    assert not second.run.workers.active


def test_joining_replica_catches_up_from_a_snapshot() -> None:
    first = primary(joining=True)
    joining = backup(ReplicaRole.JOINING)
    start_training(first, 1001.0)
    assert committed_instructions(first), "commits do not wait for a joining replica"
    batch = first.replica.next_batch(0.0)
    assert batch is not None
    for brought in (b"", b"[]", b"{}", first.snapshot()[:-1]):
        with pytest.raises(BadMessage):
            joining.receive(batch, brought)
    first.replica.on_failure(batch)
    replicate(first, joining)
    first.handle(Tick(), 1002.0)
    replicate(first, joining)
    assert joining.replica.last_index == joining.run.commands == 4
    assert joining.run == first.run


def test_deposed_primary_discards_uncommitted_instructions() -> None:
    first = primary()
    start_training(first, 1001.0)
    first.reconfigure(Position(2, ReplicaRole.JOINING), 1002.0)
    assert not committed_instructions(first)

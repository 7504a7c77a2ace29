"""The deduplication log: pushes are applied exactly once, despite retries and expired workers."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from paramserver.base.identity import PeerId
from paramserver.errors import Evicted, StaleSequence
from paramserver.shard import dedup as ledgers
from paramserver.shard.dedup import MAX_UNACKED, DedupLog, PushState

WORKER = PeerId("worker-0", 7)
BOTH = 0b11
FATES = st.sampled_from(("answered", "delayed", "reply lost"))


def apply(dedup: DedupLog, worker: PeerId, sequence: int, acknowledged_below: int = 0) -> None:
    dedup.begin(worker, sequence, acknowledged_below, BOTH, dedup.ticket)
    dedup.end(worker, sequence, BOTH, BOTH)


def replica_of(dedup: DedupLog) -> DedupLog:
    replica = DedupLog()
    for entry in dedup.entries(0):
        replica.apply_entry(entry, 0)
    return replica


def test_retry_sees_the_push_in_flight_and_then_applied() -> None:
    dedup = DedupLog()
    assert dedup.check(WORKER, 0, 0) == PushState()
    assert dedup.check(WORKER, 0, 0) == PushState(), "check() records nothing"
    dedup.begin(WORKER, 0, 0, 0b11, 0)
    assert dedup.check(WORKER, 0, 0) == PushState(in_flight=0b11)
    dedup.end(WORKER, 0, 0b11, 0b01)
    assert dedup.check(WORKER, 0, 0) == PushState(applied=0b01), "tracked per slice"
    assert dedup.in_flight(WORKER, 0) == 0


def test_failed_push_leaves_no_record() -> None:
    dedup = DedupLog()
    before = repr(dedup)
    dedup.begin(WORKER, 3, 2, BOTH, 0)
    dedup.end(WORKER, 3, BOTH, 0)
    assert repr(dedup) == before
    assert dedup.check(WORKER, 3, 2) == PushState()


def test_retry_of_an_acknowledged_push_is_rejected() -> None:
    dedup = DedupLog()
    for sequence in range(3):
        apply(dedup, WORKER, sequence)
    assert dedup.check(WORKER, 3, 2) == PushState()
    dedup.begin(WORKER, 3, 2, BOTH, 0)
    with pytest.raises(StaleSequence, match="below 2"):
        dedup.check(WORKER, 1, 0)
    with pytest.raises(StaleSequence, match="below 9"):
        dedup.check(WORKER, 4, 9)
    assert dedup.check(WORKER, 2, 2) == PushState(applied=BOTH)


def test_the_window_is_bounded() -> None:
    with pytest.raises(StaleSequence, match="at most"):
        DedupLog().check(WORKER, MAX_UNACKED, 0)


def test_eviction_is_permanent_and_per_incarnation() -> None:
    dedup = DedupLog()
    apply(dedup, WORKER, 0)
    dedup.begin(WORKER, 1, 1, BOTH, 0)
    assert dedup.evict(WORKER) == 1, "the in-flight push counts"
    with pytest.raises(Evicted, match="worker-0"):
        dedup.check(WORKER, 2, 1)
    later = PeerId("worker-0", 8)
    assert dedup.check(later, 0, 0) == PushState()
    assert dedup.evict(PeerId("other", 1)) == -1


def test_idle_workers_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    tickets = {}
    dedup.record(WORKER, 0, 0, BOTH, 0)
    for incarnation in reversed(range(1000)):
        tickets[incarnation] = dedup.ticket
        apply(dedup, PeerId("w", incarnation), 0)
    assert repr(dedup) == "<DedupLog of 10 workers, 0 evicted>"
    for log in (dedup, replica_of(dedup)):
        for worker, ticket, forgotten in (
            (WORKER, 0, True),
            (PeerId("w", 999), tickets[999], True),
            (PeerId("w", 10), tickets[10], True),
            (PeerId("new", 0), 0, False),
        ):
            with pytest.raises(StaleSequence, match="records expired") as caught:
                log.raise_if_forgotten(worker, ticket)
            assert caught.value.detail == {"forgotten": forgotten, "ticket": dedup.ticket}
            log.raise_if_forgotten(worker, log.ticket)
        assert log.check(PeerId("w", 9), 0, 0).applied, "recent workers are still tracked"
        log.raise_if_forgotten(PeerId("w", 9), tickets[9])


def test_first_push_can_be_retried_after_other_workers_have_arrived(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    pushes = []
    for incarnation in range(30):
        worker = PeerId("w", incarnation)
        ticket = 0
        try:
            dedup.raise_if_forgotten(worker, ticket)
        except StaleSequence as error:
            ticket = error.detail["ticket"]
        dedup.record(worker, 0, 0, BOTH, ticket)
        pushes.append((worker, ticket))
        for log in (dedup, replica_of(dedup)):
            for recent in pushes[-6:]:  # each retries at a slice that it has not reached yet
                log.raise_if_forgotten(*recent)


def test_merged_log_does_not_displace_more_recent_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    for incarnation in range(10):
        apply(dedup, PeerId("w", incarnation), 0)
    entries = dedup.entries(0)
    ticket = dedup.ticket
    apply(dedup, WORKER, 0)
    for entry in entries:
        dedup.apply_entry(entry, 2)
    assert dedup.check(WORKER, 0, 0).applied == BOTH
    dedup.raise_if_forgotten(WORKER, ticket)


def test_failing_pushes_of_new_workers_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    for incarnation in range(1000):
        with contextlib.suppress(StaleSequence):
            dedup.raise_if_forgotten(worker := PeerId("w", incarnation), 0)
            dedup.begin(worker, 0, 0, BOTH, 0)
            dedup.end(worker, 0, BOTH, 0)
    assert len(dedup.entries(0)) < 20


def test_only_the_latest_evictions_are_kept_and_no_other_worker_is_fenced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledgers, "MAX_EVICTED", 5)
    dedup = DedupLog()
    for incarnation in range(1, 1000):
        dedup.evict(PeerId("w", incarnation))
    assert repr(dedup) == "<DedupLog of 0 workers, 5 evicted>"
    with pytest.raises(Evicted):
        dedup.check(PeerId("w", 995), 0, 0)
    assert dedup.check(PeerId("w", 0), 0, 0) == PushState()


def test_active_worker_does_not_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 3)
    dedup = DedupLog()
    dedup.begin(PeerId("slow", 1), 0, 0, BOTH, 0)
    for sequence in range(20):
        apply(dedup, WORKER, sequence, sequence)
        apply(dedup, PeerId("guest", 100 + sequence), 0)
    assert dedup.check(WORKER, 20, 20) == PushState()
    assert dedup.check(PeerId("slow", 1), 0, 0) == PushState(in_flight=BOTH)


@dataclass
class Push:
    """A push that its worker has not finished, and how often the log has applied it."""

    worker: PeerId
    sequence: int
    acknowledged_below: int
    ticket: int
    is_retry: bool = False
    applied: int = 0


class Pushes(RuleBasedStateMachine):
    """Workers push and retry with delayed frames, while a tiny log expires most of them.

    They behave like `paramserver.client.table`, and may have several pushes in flight.
    """

    def __init__(self) -> None:
        super().__init__()
        self.capacity = ledgers.MAX_WORKERS
        ledgers.MAX_WORKERS = 2
        self.dedup = DedupLog()
        self.tickets: dict[PeerId, int] = {}
        self.pushes: list[Push] = []
        self.open: list[Push] = []
        self.late: list[tuple[Push, int]] = []

    def teardown(self) -> None:
        ledgers.MAX_WORKERS = self.capacity

    def deliver(self, push: Push, ticket: int) -> None:
        sequence = push.sequence
        below = push.acknowledged_below
        if not self.dedup.check(push.worker, sequence, below).applied:
            self.dedup.raise_if_forgotten(push.worker, ticket)
            self.dedup.record(push.worker, sequence, below, 1, ticket)
            push.applied += 1

    def attempt(self, push: Push, fate: str) -> None:
        while fate == "answered":
            try:
                self.deliver(push, push.ticket)
            except StaleSequence as error:
                if not (push.is_retry and error.detail["forgotten"]):
                    assert not push.applied
                    push.ticket = error.detail["ticket"]
                    continue
                has_pushed = any(one.applied for one in self.pushes if one.worker == push.worker)
                assert push.ticket or has_pushed, "the first push of a new worker was given up"
            else:
                assert push.applied
                self.tickets[push.worker] = self.dedup.ticket
            self.open.remove(push)
            return
        push.is_retry = True
        if fate == "delayed":
            self.late.append((push, push.ticket))
        else:
            with contextlib.suppress(StaleSequence):
                self.deliver(push, push.ticket)

    @rule(incarnation=st.integers(0, 4), fate=FATES)
    def push(self, incarnation: int, fate: str) -> None:
        worker = PeerId("w", incarnation)
        sequence = len(self.pushes)
        below = min([sequence, *(one.sequence for one in self.open if one.worker == worker)])
        push = Push(worker, sequence, below, self.tickets.get(worker, 0))
        self.pushes.append(push)
        self.open.append(push)
        self.attempt(push, fate)

    @rule(pick=st.integers(0, 99), fate=FATES)
    def retry(self, pick: int, fate: str) -> None:
        if self.open:
            self.attempt(self.open[pick % len(self.open)], fate)

    @rule(pick=st.integers(0, 99))
    def arrive_late(self, pick: int) -> None:
        if self.late:
            with contextlib.suppress(StaleSequence):
                self.deliver(*self.late.pop(pick % len(self.late)))

    @rule()
    def fail_over(self) -> None:
        self.dedup = replica_of(self.dedup)

    @invariant()
    def nothing_is_applied_twice(self) -> None:
        assert all(push.applied <= 1 for push in self.pushes)


TestPushes = Pushes.TestCase
TestPushes.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)

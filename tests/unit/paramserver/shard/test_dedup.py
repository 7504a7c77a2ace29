"""The deduplication log: pushes are applied exactly once, despite retries and expired workers."""

from __future__ import annotations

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


def apply(dedup: DedupLog, worker: PeerId, sequence: int, acknowledged_below: int = 0) -> None:
    dedup.begin(worker, sequence, acknowledged_below, BOTH)
    dedup.end(worker, sequence, BOTH, BOTH)


def test_retry_sees_the_push_in_flight_and_then_applied() -> None:
    dedup = DedupLog()
    assert dedup.check(WORKER, 0, 0) == PushState()
    assert dedup.check(WORKER, 0, 0) == PushState(), "check() records nothing"
    dedup.begin(WORKER, 0, 0, 0b11)
    assert dedup.check(WORKER, 0, 0) == PushState(in_flight=0b11)
    dedup.end(WORKER, 0, 0b11, 0b01)
    assert dedup.check(WORKER, 0, 0) == PushState(applied=0b01), "tracked per slice"
    assert dedup.in_flight(WORKER, 0) == 0


def test_failed_push_leaves_no_record() -> None:
    dedup = DedupLog()
    before = repr(dedup)
    dedup.begin(WORKER, 3, 2, BOTH)
    dedup.end(WORKER, 3, BOTH, 0)
    assert repr(dedup) == before
    assert dedup.check(WORKER, 3, 2) == PushState()


def test_retry_of_an_acknowledged_push_is_rejected() -> None:
    dedup = DedupLog()
    for sequence in range(3):
        apply(dedup, WORKER, sequence)
    assert dedup.check(WORKER, 3, 2) == PushState()
    dedup.begin(WORKER, 3, 2, BOTH)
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
    dedup.begin(WORKER, 1, 1, BOTH)
    assert dedup.evict(WORKER) == 1, "the in-flight push counts"
    with pytest.raises(Evicted, match="worker-0"):
        dedup.check(WORKER, 2, 1)
    later = PeerId("worker-0", 8)
    assert dedup.check(later, 0, 0) == PushState()
    assert dedup.evict(PeerId("other", 1)) == -1


def test_idle_workers_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    for incarnation in range(1000):
        apply(dedup, PeerId("w", incarnation), 0)
    assert repr(dedup) == "<DedupLog of 10 workers, 0 evicted>"
    for forgotten in (0, 989):
        with pytest.raises(StaleSequence, match="records expired") as caught:
            dedup.check(PeerId("w", forgotten), 0, 0)
        assert caught.value.detail == {"forgotten": True}
        assert dedup.check(PeerId("w", forgotten), 1, 1, first=True) == PushState()
    assert dedup.check(PeerId("w", 990), 0, 0) == PushState(applied=BOTH), (
        "recent workers are still tracked"
    )


def test_evicted_workers_stay_rejected_after_their_records_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ledgers, "MAX_EVICTED", 5)
    dedup = DedupLog()
    apply(dedup, PeerId("old", 3), 0)
    for incarnation in range(1000):
        dedup.evict(PeerId("w", incarnation))
    assert repr(dedup) == "<DedupLog of 1 workers, 5 evicted>"
    for evicted in (0, 994, 995, 999):
        with pytest.raises(Evicted):
            dedup.check(PeerId("w", evicted), 0, 0, first=True)
    assert dedup.check(PeerId("old", 3), 1, 1) == PushState(), "an active worker is unaffected"
    assert dedup.check(PeerId("new", 1000), 0, 0) == PushState()


def test_active_worker_does_not_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 3)
    dedup = DedupLog()
    dedup.begin(PeerId("slow", 1), 0, 0, BOTH)
    for sequence in range(20):
        apply(dedup, WORKER, sequence, sequence)
        apply(dedup, PeerId("guest", 100 + sequence), 0)
    assert dedup.check(WORKER, 20, 20) == PushState()
    assert dedup.check(PeerId("slow", 1), 0, 0) == PushState(in_flight=BOTH)


class Pushes(RuleBasedStateMachine):
    """Workers push and retry with delayed frames, while a tiny log expires most of them.

    They behave like `paramserver.client.table`: a push is resent with ``first`` only if its first
    attempt was rejected as an expired worker's. That frame arrives at most once; all others may
    arrive any number of times.
    """

    def __init__(self) -> None:
        super().__init__()
        self.capacity = ledgers.MAX_WORKERS
        ledgers.MAX_WORKERS = 2
        self.dedup = DedupLog()
        self.workers: dict[PeerId, int] = {}
        self.late: list[tuple[PeerId, int]] = []
        self.late_first: list[tuple[PeerId, int]] = []
        self.applied: dict[tuple[PeerId, int], int] = {}

    def teardown(self) -> None:
        ledgers.MAX_WORKERS = self.capacity

    def deliver(self, worker: PeerId, sequence: int, *, first: bool = False) -> bool:
        """Deliver a frame; return True if it was rejected because its worker may have expired."""
        try:
            seen = self.dedup.check(worker, sequence, sequence, first=first)
        except StaleSequence as error:
            return bool(error.detail.get("forgotten"))
        if not seen.applied:
            apply(self.dedup, worker, sequence, sequence)
            self.applied[worker, sequence] = self.applied.get((worker, sequence), 0) + 1
        return False

    @rule(name=st.sampled_from("abcdef"), step=st.integers(-3, 3))
    def join(self, name: str, step: int) -> None:
        """Start a worker on a machine with clock skew."""
        older = [worker.incarnation for worker in self.workers if worker.name == name]
        incarnation = max([10 + step + len(self.workers), *(one + 1 for one in older)])
        self.workers[PeerId(name, incarnation)] = 0

    @rule(pick=st.integers(0, 99), lost=st.booleans(), again=st.booleans())
    def push(self, pick: int, lost: bool, again: bool) -> None:
        if not self.workers:
            return
        worker = list(self.workers)[pick % len(self.workers)]
        sequence = self.workers[worker]
        self.workers[worker] += 1
        self.late.append((worker, sequence))
        if lost:
            return
        if self.deliver(worker, sequence):
            if again:  # the reply is delayed, so the worker retries
                self.late_first.append((worker, sequence))
                assert self.deliver(worker, sequence), "it is unknown whether it was applied"
                return
            self.deliver(worker, sequence, first=True)
        if again:
            self.deliver(worker, sequence)
        assert self.applied[worker, sequence] == 1, "a timely push is applied"

    @rule(pick=st.integers(0, 999))
    def arrive_late(self, pick: int) -> None:
        if self.late:
            self.deliver(*self.late[pick % len(self.late)])

    @rule(pick=st.integers(0, 999))
    def arrive_late_as_the_first(self, pick: int) -> None:
        if self.late_first:
            self.deliver(*self.late_first.pop(pick % len(self.late_first)), first=True)

    @invariant()
    def nothing_is_applied_twice(self) -> None:
        assert all(times == 1 for times in self.applied.values())


TestPushes = Pushes.TestCase
TestPushes.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)

"""The ledger: a push is applied once, however often it is sent, and whoever is forgotten meanwhile."""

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


def test_a_retry_joins_the_push_in_work_and_is_answered_once_it_is_applied() -> None:
    dedup = DedupLog()
    assert dedup.check(WORKER, 0, 0) == PushState()
    assert dedup.check(WORKER, 0, 0) == PushState(), "judging changes nothing"
    dedup.begin(WORKER, 0, 0, 0b11)
    assert dedup.check(WORKER, 0, 0) == PushState(in_flight=0b11)
    dedup.end(WORKER, 0, 0b11, 0b01)
    assert dedup.check(WORKER, 0, 0) == PushState(applied=0b01), (
        "each slice knows what it has applied"
    )
    assert dedup.in_flight(WORKER, 0) == 0


def test_a_push_of_which_nothing_came_leaves_nothing() -> None:
    dedup = DedupLog()
    before = repr(dedup)
    dedup.begin(WORKER, 3, 2, BOTH)
    dedup.end(WORKER, 3, BOTH, 0)
    assert repr(dedup) == before
    assert dedup.check(WORKER, 3, 2) == PushState()


def test_an_acknowledged_push_is_forgotten_and_refused() -> None:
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


def test_an_evicted_incarnation_is_refused_for_good_and_a_later_one_is_not() -> None:
    dedup = DedupLog()
    apply(dedup, WORKER, 0)
    dedup.begin(WORKER, 1, 1, BOTH)
    assert dedup.evict(WORKER) == 1, "the push in work counts"
    with pytest.raises(Evicted, match="worker-0"):
        dedup.check(WORKER, 2, 1)
    later = PeerId("worker-0", 8)
    assert dedup.check(later, 0, 0) == PushState()
    assert dedup.evict(PeerId("other", 1)) == -1


def test_workers_that_come_and_go_take_no_memory_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 10)
    dedup = DedupLog()
    for incarnation in range(1000):
        apply(dedup, PeerId("w", incarnation), 0)
    assert repr(dedup) == "<DedupLog of 10 workers, 0 evicted>"
    for forgotten in (0, 989):
        with pytest.raises(StaleSequence, match="forgotten") as caught:
            dedup.check(PeerId("w", forgotten), 0, 0)
        assert caught.value.detail == {"forgotten": True}
        assert dedup.check(PeerId("w", forgotten), 1, 1, first=True) == PushState()
    assert dedup.check(PeerId("w", 990), 0, 0) == PushState(applied=BOTH), (
        "the last ones are remembered"
    )


def test_evicted_workers_stay_out_though_their_names_are_forgotten(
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
    assert dedup.check(PeerId("old", 3), 1, 1) == PushState(), (
        "who is at work is not taken for them"
    )
    assert dedup.check(PeerId("new", 1000), 0, 0) == PushState()


def test_a_worker_that_pushes_is_not_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "MAX_WORKERS", 3)
    dedup = DedupLog()
    dedup.begin(PeerId("slow", 1), 0, 0, BOTH)
    for sequence in range(20):
        apply(dedup, WORKER, sequence, sequence)
        apply(dedup, PeerId("guest", 100 + sequence), 0)
    assert dedup.check(WORKER, 20, 20) == PushState()
    assert dedup.check(PeerId("slow", 1), 0, 0) == PushState(in_flight=BOTH)


class Pushes(RuleBasedStateMachine):
    """Workers push and retry, and their frames arrive late, while a tiny ledger forgets most of them.

    They behave as `paramserver.client.table` does: only a push that was refused as a forgotten
    worker's, the first time that it was sent, is sent again as the first. Such a frame arrives once at
    most; the others may arrive as often as they like.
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

    def arrive(self, worker: PeerId, sequence: int, *, first: bool = False) -> bool:
        """Take a frame; return True if it was refused because its worker may be a forgotten one."""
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
        """Start a worker, on a machine whose step is wrong."""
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
        if self.arrive(worker, sequence):
            if again:  # the answer is late, so the worker retries
                self.late_first.append((worker, sequence))
                assert self.arrive(worker, sequence), "nobody can tell whether it was applied"
                return
            self.arrive(worker, sequence, first=True)
        if again:
            self.arrive(worker, sequence)
        assert self.applied[worker, sequence] == 1, "what arrives in time is applied"

    @rule(pick=st.integers(0, 999))
    def arrive_late(self, pick: int) -> None:
        if self.late:
            self.arrive(*self.late[pick % len(self.late)])

    @rule(pick=st.integers(0, 999))
    def arrive_late_as_the_first(self, pick: int) -> None:
        if self.late_first:
            self.arrive(*self.late_first.pop(pick % len(self.late_first)), first=True)

    @invariant()
    def nothing_is_applied_twice(self) -> None:
        assert all(times == 1 for times in self.applied.values())


TestPushes = Pushes.TestCase
TestPushes.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)

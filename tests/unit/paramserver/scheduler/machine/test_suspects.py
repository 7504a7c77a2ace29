"""Deltas that are far too large, from workers that follow the protocol on a virtual clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.errors import Evicted
from paramserver.scheduler.dispatch.outliers import delta_excess, is_outlier, with_delta
from paramserver.scheduler.machine.events import Event, Tick
from paramserver.scheduler.machine.instructions import Assign
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import AssignedRange, DeltaNorm, DeltaPlan
from tests.harness.runs import A, B, apply_event, report, start_run
from tests.unit.paramserver.scheduler.machine.test_deltas import (
    BATCH,
    STEP,
    ask,
    done,
    first_plan,
    new_run,
    started,
)

StepNorm = Callable[[int, AssignedRange], float]
"""Returns the norm of one local step, given the worker's index and its assignment."""


@dataclass
class Workers:
    """Trains a run to its end. Worker 0 is the fastest, so its delta is always the first to arrive."""

    count: int
    step_norm: StepNorm
    run: TableRun = field(default_factory=lambda: new_run(epoch=400))
    pushed: list[float] = field(default_factory=list)
    _due: list[tuple[float, int, DeltaPlan]] = field(default_factory=list)
    _now: float = 0.0

    def train(self) -> Workers:
        peers = [PeerId(str(index), 1) for index in range(self.count)]
        start_run(self.run, *peers)
        for peer in peers:
            self._apply(report(peer, wants_work=True))
        while not self.run.finished:
            self._now, index, plan = heapq.heappop(self._due)
            self.run.workers.active[peers[index]].step_seconds = STEP
            self._apply(report(peers[index], wants_work=True, **self._outcome(index, plan)))
        return self

    def _outcome(self, index: int, plan: DeltaPlan) -> dict[str, Any]:
        (work,) = plan.ranges
        is_trial = not plan.histories and plan.workers > 1
        share = self.run.spec.share_of(BATCH, plan.workers)
        steps = 1 if is_trial else len(range(work.start, work.stop, share))
        size = self.step_norm(index, work)
        norm = DeltaNorm(size * steps**0.75, steps, steps * share, 0.1, 0)
        if is_outlier(delta_excess(norm, plan.histories)):
            return {"norm": norm, "outlier": "its delta on a GPU was huge"}
        if is_trial:
            return {"norm": norm}
        self.pushed.append(size)
        return {"norm": norm, **done(work)}

    def _apply(self, event: Event) -> None:
        for one in apply_event(self.run, event, self._now):
            if isinstance(one, Assign) and isinstance(one.work, DeltaPlan):
                index = int(one.worker.name)
                heapq.heappush(self._due, (self._now + 0.01 * (2 + index), index, one.work))

    @property
    def evicted(self) -> dict[str, str]:
        return {peer.name: why.reason for peer, why in self.run.workers.evicted.items()}


@pytest.mark.parametrize("count", [2, 3, 4, 12])
@pytest.mark.parametrize("faulty_from", [0, 100 * BATCH])
def test_no_delta_of_a_faulty_worker_is_applied_and_it_is_quarantined(
    count: int, faulty_from: int
) -> None:
    workers = Workers(
        count, lambda index, work: 1e3 if index == 0 and work.start >= faulty_from else 1.0
    ).train()
    assert workers.run.status == "done"
    assert workers.run.statistics.examples == 400 * BATCH
    assert max(workers.pushed) == 1
    assert workers.evicted == {"0": "quarantined: its delta on a GPU was huge"}


@pytest.mark.parametrize("count", [2, 4, 12])
@pytest.mark.parametrize("last", [200, 400], ids=["one minibatch", "all later ones"])
def test_examples_that_are_large_for_every_worker_are_applied(count: int, last: int) -> None:
    def step_norm(_: int, work: AssignedRange) -> float:
        return 1e3 if work.start <= last * BATCH and work.stop > 200 * BATCH else 1.0

    workers = Workers(count, step_norm).train()
    assert workers.run.status == "done"
    assert max(workers.pushed) == 1e3
    assert not workers.evicted


def test_a_lone_worker_is_judged_by_its_own_history() -> None:
    workers = Workers(1, lambda _, work: 1e3 if work.start >= 100 * BATCH else 1.0)
    with pytest.raises(Evicted, match="quarantined"):
        workers.train()
    assert max(workers.pushed) == 1
    assert "0: its delta on a GPU was huge" in str(workers.run.error)


def test_a_suspect_that_is_left_alone_does_not_wait_for_good() -> None:
    run = new_run(epoch=400)
    suspect = PeerId("suspect", 1)
    other = PeerId("other", 1)
    start_run(run, suspect, other)
    apply_event(run, report(suspect, wants_work=True), 0.0)
    norm = DeltaNorm(1e3, 10, 10 * BATCH, 0.1, 0)
    apply_event(run, report(suspect, wants_work=True, norm=norm, outlier="it was huge"), 0.0)
    run.evict(other, "it has died", 0.0)
    apply_event(run, Tick(), 0.0)
    assert suspect in run.workers.banned


def test_a_suspect_is_convicted_only_when_all_its_assignments_have_been_checked() -> None:
    run, first = started()
    (second,) = ask(run, first).ranges
    huge = USUAL._replace(norm=1e3)
    apply_event(run, report(A, wants_work=True, norm=huge, outlier="it was huge"), 0.0)
    run.workers.active[B].step_seconds = 2 * STEP
    checked = 0
    while A not in run.workers.banned:
        (work,) = first_plan(run, B).ranges
        apply_event(run, report(B, norm=USUAL, **done(work)), 0.0)
        checked += work.stop - work.start
    assert checked == second.stop


def test_a_worker_that_waits_after_its_trial_is_outside_the_staleness_bound() -> None:
    run = new_run(epoch=400, consistency="ssp", auto_local_steps=False, staleness=0)
    first = PeerId("first", 1)
    second = PeerId("second", 1)
    start_run(run, first, second)
    for peer in (first, second):
        apply_event(run, report(peer, wants_work=True), 0.0)
    apply_event(run, report(first, wants_work=True, norm=DeltaNorm(1.0, 1, BATCH, 0.1, 0)), 0.0)
    assert first in run.idle
    assert not run.workers.active[first].training


USUAL = DeltaNorm(1.0, 10, 320, 0.1, 0)


@pytest.mark.parametrize(
    "healthy",
    [
        pytest.param(USUAL._replace(norm=100.0, rate=10.0), id="a higher rate"),
        pytest.param(USUAL._replace(norm=50.0, steps=500, examples=16000), id="more steps"),
        pytest.param(USUAL._replace(norm=6.0, steps=1, examples=1), id="an epoch's last example"),
        pytest.param(USUAL._replace(rate=0.0), id="only running statistics"),
    ],
)
def test_the_norm_may_grow_for_a_known_reason(healthy: DeltaNorm) -> None:
    history = [with_delta(None, USUAL)]
    assert not is_outlier(delta_excess(healthy, history))
    assert is_outlier(delta_excess(healthy._replace(norm=20 * healthy.norm), history))


def test_a_fresh_optimizer_may_take_the_first_steps_again_unless_the_rate_has_decayed() -> None:
    converged = with_delta(with_delta(None, USUAL), USUAL._replace(norm=0.01))
    assert not is_outlier(delta_excess(USUAL, [converged]))
    decayed = with_delta(converged, USUAL._replace(norm=0.01, rate=0.001))
    assert is_outlier(delta_excess(USUAL._replace(rate=0.001), [decayed]))


def test_a_fresh_optimizer_may_take_larger_steps_after_the_rate_was_raised() -> None:
    raised = with_delta(with_delta(None, USUAL), USUAL._replace(norm=0.1, rate=1.0))
    assert not is_outlier(delta_excess(USUAL._replace(norm=10.0, rate=1.0), [raised]))


def test_a_new_stage_has_a_history_of_its_own() -> None:
    later = USUAL._replace(norm=0.01, stage=3)
    assert with_delta(with_delta(None, USUAL), later).largest == later

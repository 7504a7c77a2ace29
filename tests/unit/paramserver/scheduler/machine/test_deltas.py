"""The plans of workers that push deltas, who take given times on a virtual clock."""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import MIN_LOCAL_STEPS, EarlyStoppingSpec
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.advice import ENOUGH_CYCLES
from paramserver.scheduler.machine.events import Event
from paramserver.scheduler.machine.instructions import Assign, Respond
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.assignment import reassign
from paramserver.scheduler.machine.table.controls import set_batch_size
from paramserver.scheduler.machine.table.deltas import CYCLES_BEFORE_HINT, TIMING_LIFETIME
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    AssignedRange,
    BestModelSaved,
    DeltaPlan,
    DeltaProgress,
    DriftReport,
    Leave,
    RangeDone,
    SetWorkerEnabled,
    TimeBreakdown,
    Work,
)
from paramserver.scheduler.serving.links import reply_to_link_report
from tests.harness.runs import (
    SUMS,
    A,
    B,
    apply_event,
    report,
    request_pull,
    request_work,
    results_for,
    spec,
    start_run,
    tick,
)

BATCH = 24
STEP = 0.01
VALIDATED: dict[str, Any] = {"epoch": 50, "epochs": 10, "validation_examples": 30}


def new_run(epoch: int = 2400, consistency: str = "asp", **settings: Any) -> TableRun:
    """Return a run with ``epoch`` minibatches in an epoch, and with automatic local steps in ASP."""
    defaults = {
        "local_steps": 10,
        "auto_local_steps": consistency == "asp",
        "local_optimizer": Optimizer(),
        "epochs": 1,
        "batch_size": BATCH,
        "examples": epoch * BATCH,
        "test_examples": 0,
        "progress_timeout": 1e9,
    }
    return TableRun(spec(consistency, microbatches=1, **defaults | settings), 0.0)


def done(*ranges: AssignedRange) -> dict[str, Any]:
    """Return the report fields of a worker that has pushed all examples of these ranges."""
    results = [RangeDone(number, stop, stop - start, SUMS) for number, _, start, stop in ranges]
    return {"ranges": results}


@dataclass
class Workers:
    """Trains a run to its end. Each assignment is a cycle, and a validation takes no time.

    Attributes:
        run: The run.
        count: The number of workers.
        step_seconds: Returns the duration of a step, given the worker's index and the time.
        steps: The local steps that each worker has taken.
    """

    run: TableRun
    count: int
    step_seconds: Callable[[int, float], float]
    steps: Counter[int] = field(default_factory=Counter)
    now: float = 0.0
    _held: dict[int, list[AssignedRange]] = field(default_factory=lambda: defaultdict(list))
    _known: Counter[int] = field(default_factory=Counter)
    _due: list[tuple[float, int, float, Work]] = field(default_factory=list)

    def train(self) -> Workers:
        peers = [PeerId(str(index), 1) for index in range(self.count)]
        start_run(self.run, *peers)
        for peer in peers:
            self._apply(report(peer, wants_work=True))
        while not self.run.finished:
            self.now, index, seconds, work = heapq.heappop(self._due)
            if isinstance(work, DeltaPlan):
                self._report(index, seconds, work)
            else:
                self._apply(report(peers[index], wants_work=True, **results_for(work)))
            if (best := self.run.evaluations.pending_best) is not None:
                self._apply(BestModelSaved("run", best))
        assert self.run.statistics.examples == self.run.statistics.total_examples
        return self

    def _report(self, index: int, seconds: float, plan: DeltaPlan) -> None:
        """Report the oldest assignment as done, unless the worker has only just got its task."""
        peer = PeerId(str(index), 1)
        held = self._held[index]
        fields = {**done(held.pop(0)), "cycles": 1} if seconds else {}
        queued = sum(one.stop - one.start for one in held)
        progress = DeltaProgress(self._known[index], queued, len(held) < 2, seconds or None)
        (plan,) = self._apply(report(peer, deltas=progress, **fields))
        if not self._accept(index, plan):
            assert plan.drained
            self._apply(report(peer, wants_work=True))
            return
        share = self.run.spec.share_of(plan.batch_size, plan.workers, plan.rank)
        steps = len(range(held[0].start, held[0].stop, share))
        self.steps[index] += steps
        seconds = self.step_seconds(index, self.now)
        heapq.heappush(self._due, (self.now + steps * seconds, index, seconds, plan))

    def _accept(self, index: int, plan: DeltaPlan) -> bool:
        """Take on a plan's assignments, and return True if the worker has any."""
        self._held[index] += plan.ranges
        self._known[index] = max([self._known[index], *(one.assignment for one in plan.ranges)])
        return bool(self._held[index])

    def _apply(self, event: Event) -> list[DeltaPlan]:
        """Apply an event, start the tasks that it causes, and return the plans in its reply."""
        instructions = apply_event(self.run, event, self.now)
        for one in instructions:
            if isinstance(one, Assign):
                index = int(one.worker.name)
                if isinstance(one.work, DeltaPlan):
                    self._accept(index, one.work)
                heapq.heappush(self._due, (self.now, index, 0.0, one.work))
        replies = [one.message for one in instructions if isinstance(one, Respond)]
        return [one for one in replies if isinstance(one, DeltaPlan)]


def train(run: TableRun, slowness: Sequence[float]) -> Workers:
    """Train with workers whose steps take these multiples of `STEP`."""
    return Workers(run, len(slowness), lambda index, _: STEP * slowness[index]).train()


def first_plan(run: TableRun, who: PeerId, now: float = 0.0) -> DeltaPlan:
    plan = request_work(run, who, now)
    assert isinstance(plan, DeltaPlan)
    return plan


def started(**settings: Any) -> tuple[TableRun, AssignedRange]:
    """Return a run of `A` and `B`, and the first assignment of `A`."""
    run = new_run(**settings)
    start_run(run, A, B)
    (first,) = first_plan(run, A).ranges
    return run, first


def ask(
    run: TableRun,
    known: AssignedRange,
    now: float = 0.0,
    *,
    who: PeerId = A,
    step: float | None = STEP,
    wants_more: bool = True,
    **fields: Any,
) -> DeltaPlan:
    """Return the reply to a worker that has trained all its assignments, up to the ``known`` one."""
    progress = DeltaProgress(known.assignment, 0, wants_more, step)
    instructions = apply_event(run, report(who, deltas=progress, **fields), now)
    (reply,) = [one.message for one in instructions if isinstance(one, Respond)]
    assert isinstance(reply, DeltaPlan)
    return reply


def test_a_worker_gets_one_share_until_its_speed_is_known() -> None:
    run, first = started()
    other = first_plan(run, B)
    assert (first.start, first.stop, other.ranges[0].stop) == (0, BATCH // 2, BATCH)
    assert (other.batch_size, other.workers, other.rank) == (BATCH, 2, 1)
    (second,) = ask(run, first).ranges
    assert second.stop - second.start > BATCH
    assert not ask(run, second, wants_more=False).ranges


def test_an_assignment_in_a_lost_reply_is_sent_again_and_nothing_more() -> None:
    run, first = started()
    lost = ask(run, first).ranges
    assert len(lost) == 1
    assert ask(run, first).ranges == lost
    assert ask(run, first, **done(first)).ranges == lost


def test_a_worker_that_abandons_its_task_gets_the_unreported_examples_again() -> None:
    run, first = started()
    (second,) = ask(run, first).ranges
    half = second._replace(stop=second.start + BATCH)
    ask(run, second, wants_more=False, **done(first, half))
    assert first_plan(run, A).ranges == [second._replace(start=half.stop)]


@pytest.mark.parametrize(
    ("settings", "most"),
    [
        ({"epoch": 50 * ENOUGH_CYCLES}, 50),
        ({"epoch": 5 * ENOUGH_CYCLES, "epochs": 10}, 50),
        ({"epoch": 3}, MIN_LOCAL_STEPS),
        ({"early_stopping": EarlyStoppingSpec(max_seconds=30.5 * ENOUGH_CYCLES * STEP)}, 30),
        ({"auto_local_steps": False, "local_steps": 700}, 700),
    ],
    ids=["an epoch", "ten epochs", "a short run", "a time limit", "the user's number"],
)
def test_the_longest_cycle_leaves_enough_of_them(settings: dict[str, Any], most: int) -> None:
    run, first = started(**settings)
    assert ask(run, first).max_steps == most


@pytest.mark.parametrize("settings", [VALIDATED, {"epoch": 500}], ids=["validations", "the end"])
@pytest.mark.parametrize("slow", [3, 20])
def test_a_slow_worker_holds_up_no_barrier(settings: dict[str, Any], slow: int) -> None:
    ideal = 4 * 500 * STEP / 3  # for the three fast workers, whose shares are quarters too
    assert train(new_run(**settings), [1, 1, 1, slow]).now < 1.08 * ideal


def test_equal_workers_take_as_many_steps_as_bsp_and_reach_a_barrier_together() -> None:
    workers = train(new_run(**VALIDATED), [1] * 4)
    assert workers.steps.total() == 4 * 500
    assert workers.now < 1.05 * 500 * STEP


@pytest.mark.parametrize("seed", range(10))
def test_somebody_trains_however_the_workers_times_vary(seed: int) -> None:
    """A worker that was withheld must be offered examples again when the fastest becomes slow."""
    rng = Random(seed)
    run = new_run(**VALIDATED | {"epochs": 3})
    Workers(run, 2, lambda index, _: STEP * (1 + 3 * index) * rng.choice((1, 1, 20))).train()


def test_a_slow_worker_is_withheld_until_its_timing_expires() -> None:
    run, first = started(epoch=10)
    ask(run, first_plan(run, B).ranges[0], who=B, wants_more=False)
    plan = ask(run, first, step=1.0)
    assert (plan.ranges, plan.drained) == ([], True)
    apply_event(run, report(A, **done(first)), 0.0)
    assert request_work(run, A, TIMING_LIFETIME - 0.1) is None
    (retry,) = first_plan(run, A, TIMING_LIFETIME + 0.1).ranges
    assert retry.stop - retry.start == BATCH // 2


def test_a_worker_that_was_slow_for_a_moment_gets_its_share_again() -> None:
    def step_seconds(index: int, now: float) -> float:
        return STEP * (100 if index == 0 and now < STEP else 1)

    workers = Workers(new_run(**VALIDATED | {"epochs": 40}), 4, step_seconds).train()
    assert workers.steps[0] > 500


@pytest.mark.parametrize("reason", ["stopped", "disabled"])
def test_a_worker_that_must_stop_finishes_what_it_holds(reason: str) -> None:
    run, first = started(early_stopping=EarlyStoppingSpec(max_seconds=1.0))
    (second,) = ask(run, first).ranges
    now = 2.0 if reason == "stopped" else 0.0
    if reason == "disabled":
        apply_event(run, SetWorkerEnabled("run", A.name, enabled=False), now)
    plan = ask(run, second, now, **done(first))
    assert (plan.ranges, plan.drained, run.finished) == ([], True, False)
    apply_event(run, report(A, **done(second)), now)
    assert run.statistics.examples == second.stop
    assert not isinstance(request_work(run, A, now), DeltaPlan)
    assert run.finished == (reason == "stopped")


@pytest.mark.parametrize("has_left", [False, True])
def test_a_lost_workers_examples_are_divided_and_count_as_repeated(*, has_left: bool) -> None:
    run, first = started(timeout=10.0)
    (second,) = ask(run, first).ranges
    (third,) = ask(run, second, **done(first)).ranges
    if has_left:
        apply_event(run, Leave("run", *A), 0.0)
    assert (A in tick(run, 9.0)) != has_left
    run.confirm_eviction(A, 5)
    assert run.statistics.repeated_examples == (0 if has_left else third.stop - second.start)
    (retry,) = first_plan(run, PeerId("c", 1), 9.0).ranges
    assert retry.start in (second.start, third.start)
    assert retry.stop - retry.start <= BATCH
    requeued = sum(len(span) for _, span in run.ranges.queue.requeued)
    assert requeued + retry.stop - retry.start == third.stop - second.start


def test_examples_that_were_assigned_at_a_checkpoint_count_as_repeated_on_resume() -> None:
    run, first = started()
    (second,) = ask(run, first).ranges
    resumed = TableRun(run.spec, 0.0)
    resumed.restore(run.progress(0.0), 1000, 0.0)
    assert run.statistics.repeated_examples == 0
    assert resumed.statistics.repeated_examples == second.stop


def test_a_worker_is_a_straggler_only_if_it_has_stopped_taking_steps() -> None:
    run, first = started(timeout=10.0, examples=1)
    assert request_work(run, B, 0.0) is None
    for now in range(5, 50, 5):
        ask(run, first, now)
        assert reassign(run, now + 4) == {}
    ask(run, first, 50.0, step=None)
    assert set(reassign(run, 65.0)) == {A}


def test_the_staleness_bound_counts_cycles_and_not_assignments() -> None:
    run, first = started(consistency="ssp", staleness=1)
    (slow,) = first_plan(run, B).ranges
    assert ask(run, first, cycles=2).step == 2
    assert request_pull(run, A, 2, 0.0) is None
    (later,) = ask(run, slow, who=B).ranges
    ask(run, later, who=B, **done(slow))
    assert request_pull(run, A, 2, 0.0) is None
    ask(run, later, who=B, cycles=1)
    assert request_pull(run, A, 2, 0.0) == 1
    assert (run.statistics.steps, run.statistics.max_lead) == (3, 1)


def test_a_repeated_report_counts_its_cycles_once() -> None:
    run, first = started()
    assert [ask(run, first, cycles=2, number=1 << 40).step for _ in range(2)] == [2, 2]


@pytest.mark.parametrize("size", [BATCH // 2, 5 * BATCH])
@pytest.mark.parametrize("when", ["live", "on resume", "live, and back on resume"])
def test_the_schedule_keeps_its_place_when_the_batch_size_changes(size: int, when: str) -> None:
    run, first = started()
    (second,) = ask(run, first).ranges
    apply_event(run, report(A, **done(first, second)), 0.0)
    if "live" in when:
        set_batch_size(run, size, 0.0)
    if "resume" in when:
        saved = run.progress(0.0)
        size = BATCH if "live" in when else size
        run = new_run(batch_size=size, resumed=True)
        run.restore(saved, 0, 0.0)
        run.start_training(0.0)
    plan = first_plan(run, A)
    assert (plan.batch_size, plan.ranges[0].start) == (size, second.stop)
    place = run.spec.minibatch_at(0, second.stop, size) + plan.schedule_offset
    assert place == second.stop // BATCH > 0


def test_the_status_has_the_drift_and_the_steps_that_a_worker_has_reported() -> None:
    run, first = started()
    ask(run, first, 1.0, drift=DriftReport(0.125, 0.5), cycles=1, cycle_steps=7, **done(first))
    status = describe(run, 1.0)
    assert (status["drift"], status["rate_factor"], status["local_steps"]) == (0.125, 0.5, 7)
    assert not [event for event in status["events"] if event["kind"] in ("warning", "hint")]


def test_workers_that_the_batch_cannot_serve_wait_and_replace_only_a_straggler() -> None:
    run = new_run(min_examples=BATCH // 2)
    steps = train(run, [50, 2, 50, 1, 0.5]).steps
    assert steps[1] + steps[3] > 0.99 * steps.total()
    assert steps.total() == pytest.approx(2 * 2400, abs=5), "each step has a share of half a batch"
    (hint,) = [one["message"] for one in describe(run, 0.0)["events"] if one["kind"] == "hint"]
    assert "only 2 of 5" in hint
    assert f"train.batch_size={5 * BATCH // 2} " in hint


@pytest.mark.parametrize(
    ("settings", "compute", "shorter_by", "remedy"),
    [
        ({}, 0.1, 0, "--set train.compression=int2, or one host"),
        ({"auto_local_steps": False}, 0.1, 0, "--local-steps auto"),
        ({"consistency": "ssp"}, 0.1, 0, "--local-steps 40"),
        ({}, 0.9, 0, None),
        ({}, 0.1, 1, None),
    ],
)
def test_workers_that_mostly_wait_despite_their_longest_cycles_get_one_hint(
    settings: dict[str, Any], compute: float, shorter_by: int, remedy: str | None
) -> None:
    run, first = started(**settings)
    run.workers.active[B].host = "other"
    fields: dict[str, Any] = {
        "cycles": 1,
        "cycle_steps": ask(run, first).max_steps - shorter_by,
        "seconds": TimeBreakdown(compute, network=1 - compute),
    }
    counts = []
    for _ in range(4):
        hints = [one["message"] for one in run.journal.notices if one["kind"] == "hint"]
        counts.append(len(hints))
        for _ in range(CYCLES_BEFORE_HINT):
            ask(run, first, **fields)
    assert counts == ([0, 0, 1, 1] if remedy else [0] * 4)
    assert remedy is None or remedy in hints[0]


def test_links_are_not_probed_while_workers_stream_deltas() -> None:
    assert reply_to_link_report(new_run(), "host").saves_traffic
    assert not reply_to_link_report(TableRun(spec(), 0.0), "host").saves_traffic


def test_best_model_is_read_from_primaries_that_have_all_reported_pushes() -> None:
    run, first = started(epoch=1, epochs=2, validation_examples=30)
    apply_event(run, report(A, chain_version=7, **done(first)), 0.0)
    while (work := request_work(run, A, 0.0)) is not None:
        fields = done(*work.ranges) if isinstance(work, DeltaPlan) else results_for(work)
        apply_event(run, report(A, **fields), 0.0)
    best = run.details().save_best
    assert best is not None
    assert best.chain_version == 7

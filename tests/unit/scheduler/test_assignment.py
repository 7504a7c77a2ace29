"""Work that does not come: who is late, who is not, and who does the work instead."""

from __future__ import annotations

import pytest

from paramserver.base.identity import PeerId
from paramserver.scheduler.assignment import reassign, stragglers
from paramserver.scheduler.commands.events import Tick
from paramserver.scheduler.commands.instructions import Assign
from paramserver.scheduler.run import Run
from paramserver.spec.table import Combine, TableSpec
from paramserver.wire.messages.scheduler import Evaluate, InitWeights, Microbatches, TrainRange
from tests.harness.runs import SUMS, A, B, admitted, done, handled, report, spec, started, work_for

D = 10.0


def bring(run: Run, who: PeerId, now: float) -> None:
    """Let a worker bring all that it has, and ask for more."""
    handled(run, report(who, **done(work_for(run, who, now))), now)
    work_for(run, who, now)


def microbatches_of(run: Run, who: PeerId, now: float) -> list[int]:
    work = work_for(run, who, now)
    return (
        [microbatch for microbatch, _, _ in work.microbatches]
        if isinstance(work, Microbatches)
        else []
    )


def test_microbatches_that_do_not_come_are_done_by_a_worker_that_waits() -> None:
    run = Run(spec(timeout=D), 0.0)
    started(run, A, B)
    assert microbatches_of(run, B, 0.0) == [2, 3]
    bring(run, A, 1.0)
    assert reassign(run, D) == {}
    assert reassign(run, D + 0.1) == {B: "no progress for 10.1 s"}
    assert stragglers(run, D + 0.1) == {"b": "no progress for 10.1 s"}
    assert reassign(run, D + 0.2) == {}, "it is told once"
    assert B in run.workers.active, "a microbatch may be done twice, so nobody is dropped"
    assert microbatches_of(run, A, D + 0.2) == [2, 3]
    bring(run, A, D + 0.3)
    assert run.step.number == 1


@pytest.mark.parametrize(("seconds", "pushes"), [(0.01, 12), (0.5, 2), (60.0, 1)])
def test_a_lease_is_as_long_as_its_worker_is_quick(seconds: float, pushes: int) -> None:
    run = Run(spec("asp", microbatches=1, examples=1600), 0.0)
    started(run, A)
    bring(run, A, seconds)
    work = work_for(run, A, seconds)
    assert isinstance(work, TrainRange)
    assert work.stop - work.start == 16 * pushes


@pytest.mark.parametrize(("combine", "helps"), [("solver", [3]), ("update", [])])
def test_who_comes_after_the_microbatches_were_assigned_helps_a_solver_at_once(
    combine: Combine, helps: list[int]
) -> None:
    table = TableSpec(size=10, consistency="bsp", microbatches=4, combine=combine)
    run = Run(spec(table=table), 0.0)
    started(run, A)
    assert microbatches_of(run, A, 0.0) == [0, 1, 2, 3]
    handled(run, report(B), 0.5)
    assert microbatches_of(run, B, 0.5) == helps


def test_a_late_worker_gets_copies_until_it_brings_work_in_time() -> None:
    run = Run(spec(timeout=D), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    bring(run, A, 1.0)
    reassign(run, 11.0)
    bring(run, A, 11.0)
    assert microbatches_of(run, A, 11.0) == [0, 1, 2, 3], "the others do not wait for it again"
    handled(run, report(B, microbatches=[(0, 2, 4, SUMS), (0, 3, 4, SUMS)]), 60.0)
    assert microbatches_of(run, B, 60.0) == [3], "it came far too late"
    bring(run, B, 61.0)
    assert stragglers(run, 61.0) == {}
    bring(run, A, 61.0)
    assert run.step.number == 2
    assert microbatches_of(run, A, 61.0) == [0, 1]
    assert microbatches_of(run, B, 61.0) == [2, 3]


def test_a_late_worker_whose_copies_failed_gets_them_again() -> None:
    run = Run(spec(timeout=D), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    bring(run, A, 1.0)
    reassign(run, 11.0)
    assert microbatches_of(run, A, 11.0) == [2, 3]
    assert [microbatches_of(run, B, 11.0) for _ in range(3)] == [[3], [2], []]
    (lent,) = [one for one in handled(run, Tick(), 11.25) if isinstance(one, Assign)]
    assert lent.worker == B


def test_a_worker_that_says_why_it_cannot_work_is_named_with_its_words() -> None:
    run = Run(spec(timeout=D), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    bring(run, A, 1.0)
    handled(run, report(B, transient_error="no answer from shard-1"), 6.0)
    work_for(run, B, 6.0)
    assert stragglers(run, 6.0) == {}, "it tries again"
    (why,) = reassign(run, 10.5).values()
    assert why == "no progress for 10.5 s: no answer from shard-1"


def test_a_worker_that_is_alone_is_never_late_and_neither_is_anyone_while_all_work() -> None:
    for workers in ([A], [A, B]):
        run = Run(spec(timeout=D), 0.0)
        started(run, *workers)
        for who in workers:
            work_for(run, who, 0.0)
        assert reassign(run, 1000.0) == {}


def test_large_microbatches_are_judged_by_the_time_that_others_took() -> None:
    run = Run(spec(timeout=D), 0.0)
    started(run, A, B)
    work_for(run, A, 0.0)
    work_for(run, B, 0.0)
    handled(run, report(A, microbatches=[(0, 0, 4, SUMS), (0, 1, 4, SUMS)]), 40.0)
    assert work_for(run, A, 40.0) is None
    assert reassign(run, 119.0) == {}
    assert set(reassign(run, 121.0)) == {B}


def test_another_worker_makes_the_weights_if_the_first_does_not() -> None:
    run = Run(spec(timeout=D), 0.0)
    handled(run, report(A), 0.0)
    handled(run, report(B), 0.0)
    assert work_for(run, A, 0.0) == InitWeights(0)
    assert work_for(run, B, 0.0) is None
    assert set(reassign(run, 10.1)) == {A}
    assert work_for(run, B, 10.1) == InitWeights(0)


def test_a_lease_is_taken_back_only_if_another_worker_waits_for_it() -> None:
    run = Run(spec("asp", microbatches=1, timeout=D, epochs=1, examples=32), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    work_for(run, A, 0.0)
    handled(run, report(B, transient_error="no answer from shard-1"), 9.0)
    assert reassign(run, 20.0) == {}
    bring(run, A, 20.0)
    assert work_for(run, A, 20.0) is None
    assert set(reassign(run, 20.0)) == {B}
    assert "no answer from shard-1" in run.workers.evicted[B]
    assert list(run.leases.withheld) == [B]
    run.confirm_eviction(B, -1)
    assert isinstance(work_for(run, A, 20.0), TrainRange)


@pytest.mark.parametrize(("highest", "repeated"), [(-1, 16), (0, 16), (1, 32)])
def test_a_minibatch_whose_pushes_failed_twice_is_counted_as_repeated_as_often_as_it_may_have_been(
    highest: int, repeated: int
) -> None:
    run = Run(spec("asp", microbatches=1, timeout=D, epochs=1, examples=32), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    # B's push 0 got no answer, so B computes its minibatch again; push 1 gets none either.
    handled(run, report(B, transient_error="no answer from shard-1", repeated=16), 9.0)
    assert isinstance(work_for(run, B, 9.0), TrainRange)
    bring(run, A, 9.0)
    assert set(reassign(run, 10.1)) == {B}
    run.confirm_eviction(B, highest)
    assert isinstance(work_for(run, A, 10.1), TrainRange)
    assert run.statistics.repeated_examples == repeated


def test_in_ssp_a_worker_that_the_others_wait_for_at_the_bound_is_late() -> None:
    run = Run(spec("ssp", microbatches=1, staleness=0, timeout=D, examples=1000), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    bring(run, A, 1.0)
    assert admitted(run, A, 1, 1.0) is None
    assert reassign(run, 9.0) == {}
    assert set(reassign(run, 10.1)) == {B}
    assert admitted(run, A, 1, 10.1) == 1
    assert reassign(run, 11.2) == {}, "its time begins when it may go on"


def test_in_ssp_a_worker_that_asks_ahead_still_has_its_work_to_bring() -> None:
    run = Run(spec("ssp", microbatches=1, staleness=0, timeout=D, examples=1000), 0.0)
    started(run, A, B)
    work_for(run, B, 0.0)
    assert admitted(run, B, 0, 0.0) is not None
    assert admitted(run, B, 1, 0.1) is None
    bring(run, A, 1.0)
    assert admitted(run, A, 1, 1.0) is None
    assert admitted(run, B, 1, 2.6) is None, "it asks again, as a request may not wait for long"
    assert set(reassign(run, 10.1)) == {B}


def test_steps_longer_than_the_timeout_come_to_their_end_though_another_worker_waits() -> None:
    run = Run(spec("asp", microbatches=1, timeout=D, epochs=1, examples=16, test_examples=0), 0.0)
    names, incarnation, now = ("a", "b"), 1, 0.0
    alive = {name: PeerId(name, 1) for name in names}
    started(run, *alive.values())
    begun: dict[PeerId, tuple[float, TrainRange]] = {}
    while not run.finished:
        now += 0.5
        assert now < 100.0
        for name, who in alive.items():
            if who in run.workers.evicted:  # it joins anew, as workers do
                incarnation += 1
                alive[name] = who = PeerId(name, incarnation)
                handled(run, report(who), now)
            work = work_for(run, who, now)
            if isinstance(work, TrainRange) and now - begun.setdefault(who, (now, work))[0] > 15.0:
                handled(run, report(who, ranges=[(work.lease, 16, 16, SUMS)]), now)
        for who in reassign(run, now):
            run.confirm_eviction(who, -1)
    assert run.statistics.examples == 16


def test_an_evaluation_is_done_twice_rather_than_waited_for_and_the_first_result_counts() -> None:
    run = Run(spec(timeout=D, epochs=1, examples=16, test_examples=30), 0.0)
    started(run, A, B)
    bring(run, A, 0.0)
    bring(run, B, 0.0)
    first = work_for(run, A, 0.0)
    assert isinstance(first, Evaluate)
    assert work_for(run, B, 0.0) is None
    assert set(reassign(run, 10.1)) == {A}
    assert isinstance(work_for(run, B, 10.1), Evaluate)
    handled(run, report(A, evaluated=[(first.lease, 30, SUMS)]), 12.0)
    assert run.finished
    assert run.statistics.test.examples == 30


def validated_by_another() -> tuple[Run, Evaluate]:
    """Return a run of asp whose validation B did in place of A, and what A has of it."""
    run = Run(spec("asp", microbatches=1, timeout=D, examples=16, validation_examples=30), 0.0)
    started(run, A, B)
    bring(run, A, 0.0)
    late = work_for(run, A, 0.0)
    assert isinstance(late, Evaluate)
    assert set(reassign(run, 10.1)) == {A}
    handled(run, report(B, **done(work_for(run, B, 10.1))), 10.1)
    return run, late


def test_a_validation_counts_once_though_two_workers_did_it() -> None:
    run, late = validated_by_another()
    handled(run, report(A, **done(late)), 11.0)
    assert [found["epoch"] for found in run.workers.journal.validations] == [1]


def test_a_worker_that_was_late_with_a_validation_trains_on_examples_of_the_training() -> None:
    run, _ = validated_by_another()
    assert run.evaluations.pending_best is not None
    run.best_model_saved(run.evaluations.pending_best, 11.0)
    work = work_for(run, A, 11.0)
    assert isinstance(work, TrainRange)
    assert (work.epoch, work.start, work.stop) == (1, 0, 16)

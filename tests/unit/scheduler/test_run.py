"""A run: what is lent, what is counted, and which workers are dropped, on times of the test's."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.base.identity import PeerId
from paramserver.errors import Evicted
from paramserver.scheduler.commands.events import PrimaryLost
from paramserver.scheduler.commands.instructions import PermitPull
from paramserver.scheduler.handlers import handle
from paramserver.scheduler.run import Run
from paramserver.spec.run import Phase
from paramserver.wire.messages.scheduler import (
    Finished,
    InitWeights,
    Microbatches,
    RequestPull,
    SnapshotAt,
    TrainRange,
)
from tests.harness.runs import (
    SUMS,
    A,
    B,
    admitted,
    done,
    dropped,
    handled,
    report,
    spec,
    started,
    work_for,
)


def test_one_worker_makes_the_weights_and_another_does_when_it_dies() -> None:
    run = Run(spec(), 0.0)
    handled(run, report(A), 0.0)
    handled(run, report(B), 0.0)
    assert work_for(run, A, 0.0) == InitWeights(0)
    assert work_for(run, B, 0.0) is None
    assert work_for(run, A, 0.0) == InitWeights(0), "a reply lost is given again"
    run.evict(A, "gone", 0.0)
    assert work_for(run, B, 0.0) == InitWeights(0)


def test_microbatches_of_a_step_are_shared_and_a_lost_workers_are_done_by_others() -> None:
    run = Run(spec(), 0.0)
    started(run, A, B)
    first = work_for(run, A, 0.0)
    second = work_for(run, B, 0.0)
    assert first == Microbatches(step=0, epoch=0, microbatches=[(0, 0, 4), (1, 4, 8)], examples=16)
    assert second == Microbatches(
        step=0, epoch=0, microbatches=[(2, 8, 12), (3, 12, 16)], examples=16
    )
    handled(run, report(A, microbatches=[(0, 0, 4, SUMS), (0, 1, 4, SUMS)]), 0.0)
    assert work_for(run, A, 0.0) is None
    handled(run, report(B, microbatches=[(0, 2, 4, SUMS)]), 0.0)
    run.evict(B, "gone", 0.0)
    assert work_for(run, A, 0.0) == Microbatches(
        step=0, epoch=0, microbatches=[(3, 12, 16)], examples=16
    )
    handled(run, report(A, microbatches=[(0, 3, 4, SUMS)]), 0.0)
    assert run.step.number == 1
    assert run.statistics.examples == 16
    with pytest.raises(Evicted, match="gone"):
        handled(run, report(B), 0.0)


def test_a_snapshot_is_not_awaited_once_a_later_request_took_its_place() -> None:
    run = Run(spec(microbatches=1), 0.0)
    started(run, A)
    step = run.request_snapshot(1)
    later = run.request_snapshot(2)
    assert run.snapshot_at(step) is None
    handled(run, report(A, **done(work_for(run, A, 0.0))), 0.0)
    assert run.snapshot_at(step) == SnapshotAt(step=step, state=None, unavailable=True)
    assert run.snapshot_at(later) is None


def test_a_newcomer_takes_no_work_from_a_worker_that_has_too_little_for_two() -> None:
    run = Run(spec(microbatches=1), 0.0)
    started(run, B)
    work = work_for(run, B, 0.0)
    assert isinstance(work, Microbatches)
    handled(run, report(A), 0.0)
    handled(run, report(B, **done(work)), 0.0)
    assert work_for(run, A, 0.0) is None
    assert isinstance(work_for(run, B, 0.0), Microbatches)


def test_the_last_step_of_an_epoch_has_fewer_local_steps_and_not_smaller_ones() -> None:
    run = Run(spec(local_steps=5, microbatches=2), 0.0)
    started(run, A)
    seen = []
    for _ in range(4):
        work = work_for(run, A, 0.0)
        assert isinstance(work, Microbatches)
        seen.append((work.examples, work.local_steps))
        handled(run, report(A, **done(work)), 0.0)
    assert seen == [(80, 5), (20, 2)] * 2


def test_a_lease_is_lent_again_only_when_every_primary_refuses_its_worker() -> None:
    run = Run(spec("asp", microbatches=1), 0.0)
    started(run, A, B)
    mine = work_for(run, A, 0.0)
    assert mine == TrainRange(lease=1, epoch=0, start=0, stop=16, batch_size=16, step=0)
    run.evict(A, "gone", 0.0)
    assert list(run.leases.withheld) == [A]
    other = work_for(run, B, 0.0)
    assert isinstance(other, TrainRange)
    assert other.start == 16
    run.confirm_eviction(A, 0)
    assert run.statistics.repeated_examples == 16
    handled(run, report(B, ranges=[(other.lease, 32, 16, SUMS)]), 0.0)
    again = work_for(run, B, 0.0)
    assert isinstance(again, TrainRange)
    assert (again.start, again.stop) == (0, 16)


def test_a_push_that_no_primary_took_is_not_counted_as_repeated() -> None:
    run = Run(spec("asp", microbatches=1), 0.0)
    started(run, A, B)
    work_for(run, A, 0.0)
    run.evict(A, "gone", 0.0)
    run.confirm_eviction(A, -1)
    assert run.statistics.repeated_examples == 0


def test_ssp_admits_within_the_bound_and_does_not_wait_for_workers_without_a_lease() -> None:
    run = Run(spec("ssp", microbatches=1, staleness=2), 0.0)
    started(run, A, B)
    fast = work_for(run, A, 0.0)
    slow = work_for(run, B, 0.0)
    assert isinstance(fast, TrainRange)
    assert isinstance(slow, TrainRange)
    assert admitted(run, A, 2, 0.0) == 0
    assert admitted(run, A, 3, 0.0) is None
    run.evict(B, "gone", 0.0)
    assert admitted(run, A, 2, 0.0) == 0
    assert admitted(run, A, 3, 0.0) is None, "its own iterations count too"
    handled(run, report(A, ranges=[(fast.lease, 16, 16, SUMS)]), 0.0)
    assert admitted(run, A, 3, 0.0) == 3, "without a lease there is nothing to wait for"
    assert run.statistics.staleness.max == 2


def test_a_silent_worker_is_dropped_before_the_timeout_and_a_disconnected_one_sooner() -> None:
    run = Run(spec(timeout=10.0), 0.0)
    started(run, A, B)
    run.workers.record_heartbeat(A, 5.0)
    assert dropped(run, 8.0) == []
    assert dropped(run, 8.1) == [B]
    run.workers.connection_lost(A, 8.1)
    assert dropped(run, 9.9) == [], "its next heartbeat may be due"
    assert dropped(run, 10.0) == [A]
    assert run.workers.evicted[A].startswith("connection closed 1.9 s ago")


def test_a_worker_heard_of_after_its_connection_broke_is_kept() -> None:
    run = Run(spec(timeout=60.0), 0.0)
    started(run, A)
    run.workers.connection_lost(A, 1.0)
    run.workers.record_heartbeat(A, 8.0)
    assert dropped(run, 20.0) == []


def test_a_run_without_workers_fails_after_a_while() -> None:
    run = Run(spec(recovery_timeout=60.0), 0.0)
    assert dropped(run, 60.0) == []
    assert not run.finished
    dropped(run, 60.1)
    assert run.finished
    assert run.exit_code == 75
    assert "start one with `paramserver worker`" in str(run.error)


def test_a_poisoned_worker_is_quarantined_and_two_in_short_order_mean_divergence() -> None:
    run = Run(spec(), 0.0)
    started(run, A, B, PeerId("c", 1))
    handled(run, report(A, non_finite_error="NaN"), 0.0)
    assert not run.finished
    assert run.workers.evicted[A] == "quarantined: NaN"
    handled(run, report(B, non_finite_error="NaN"), 0.0)
    assert run.finished
    assert "diverged" in str(run.error)
    assert "a: NaN; b: NaN" in str(run.error)


def test_one_faulty_machine_that_is_started_again_is_no_divergence() -> None:
    run = Run(spec(), 0.0)
    started(run, A, PeerId("box-worker-0a1b2c", 1), PeerId("c", 1))
    handled(run, report(PeerId("box-worker-0a1b2c", 1), non_finite_error="NaN"), 1.0)
    handled(run, report(PeerId("box-worker-3d4e5f", 2)), 2.0)
    handled(run, report(PeerId("box-worker-3d4e5f", 2), non_finite_error="NaN"), 3.0)
    assert not run.finished
    handled(run, report(A, non_finite_error="NaN"), 4.0)
    assert "diverged" in str(run.error)


def test_a_run_does_not_fail_while_others_may_still_load_their_data() -> None:
    run = Run(spec(workers=3), 0.0)
    for name in ("a", "b", "c"):
        assert not run.finished
        handled(run, report(PeerId(name, 1), fatal_error="no such file: x.csv"), 0.0)
    assert run.exit_code == 2


def test_a_worker_with_other_data_is_dropped_and_without_another_the_run_fails() -> None:
    run = Run(spec(data_fingerprint="abc", min_workers=2), 0.0)
    with pytest.raises(Evicted, match="other data"):
        handled(run, report(A, data="xyz"), 0.0)
    assert not run.finished
    handled(run, report(B, fatal_error="no such file: x.csv"), 0.0)
    assert run.finished
    assert run.exit_code == 2
    assert "a: it has other data" in str(run.error)
    assert "b: no such file: x.csv" in str(run.error)


def test_a_report_sent_again_counts_once() -> None:
    run = Run(spec("asp", microbatches=1), 0.0)
    started(run, A)
    work = work_for(run, A, 0.0)
    assert isinstance(work, TrainRange)
    said = report(A, ranges=[(work.lease, 16, 16, SUMS)], pushes=(1, 0, 0), repeated=3)
    handled(run, said, 0.0)
    handled(run, said, 0.0)
    assert (run.statistics.pushes, run.statistics.repeated_examples, run.statistics.examples) == (
        [1, 0, 0],
        3,
        16,
    )


def test_a_stopped_run_finishes_what_is_under_way() -> None:
    run = Run(spec("asp", microbatches=1), 0.0)
    started(run, A)
    work = work_for(run, A, 0.0)
    assert isinstance(work, TrainRange)
    run.stop("Ctrl-C", 0.0)
    assert not run.finished
    handled(run, report(A, ranges=[(work.lease, 16, 16, SUMS)]), 0.0)
    assert work_for(run, A, 0.0) == Finished("stopped", None)


@settings(max_examples=120, deadline=None)
@given(
    st.integers(0, 10**6),
    st.sampled_from(["bsp", "ssp", "asp"]),
    st.sampled_from([0, 7, 2500]),
    st.sampled_from([1, 3]),
)
def test_every_example_is_counted_once_whichever_workers_die(
    seed: int, consistency: str, validation: int, local_steps: int
) -> None:
    """Workers join, work, repeat their reports and die, all of it resumes; the sums stay exact."""
    chance = random.Random(seed)
    microbatches = 4 if consistency == "bsp" else 1
    more = {"validation_examples": validation, "local_steps": local_steps}
    run = Run(spec(consistency, microbatches=microbatches, **more), 0.0)
    alive: list[PeerId] = []
    held: dict[PeerId, Any] = {}
    trained: set[tuple[int, int]] = set()
    incarnations = 0
    for _ in range(5000):
        if run.finished:
            break
        if not alive or (len(alive) < 4 and chance.random() < 0.1):
            incarnations += 1
            newcomer = PeerId(f"w{chance.randrange(6)}", incarnations)
            alive = [one for one in alive if one.name != newcomer.name]
            alive.append(newcomer)
            handled(run, report(newcomer), 0.0)
        if run.phase is Phase.TRAIN and chance.random() < 0.05:
            run.request_snapshot(chance.choice([1, 3]))
        if run.phase is Phase.TRAIN and chance.random() < 0.05:
            state = run.progress(0.0) if consistency != "bsp" else run.snapshot
            if state is not None:  # all dies, and the next attempt begins from the last snapshot
                run = Run(run.spec, 0.0)
                run.restore(json.loads(json.dumps(state)), state["steps"], 0.0)
                alive, held = [], {}
                continue
        if run.evaluations.pending_best is not None and chance.random() < 0.5:
            run.best_model_saved(run.evaluations.pending_best, 0.0)
        if len(alive) > 1 and chance.random() < 0.03:
            gone = alive.pop(chance.randrange(len(alive)))
            run.evict(gone, "killed", 0.0)
        for who in list(run.leases.withheld):
            if chance.random() < 0.5:
                run.confirm_eviction(who, chance.choice([-1, 10**6]))
        who = chance.choice(alive)
        work = held.get(who) or work_for(run, who, 0.0)
        held.pop(who, None)
        said = done(work)
        if isinstance(work, Microbatches):
            some = chance.sample(work.microbatches, chance.randint(1, len(work.microbatches)))
            said["microbatches"] = [
                (work.step, microbatch, b - a, SUMS) for microbatch, a, b in some
            ]
        elif isinstance(work, TrainRange):
            stop = min(work.start + work.batch_size, work.stop)
            trained.update((work.epoch, position) for position in range(work.start, stop))
        told = report(who, **said)
        for _ in range(chance.choice([1, 1, 2])):
            handled(run, told, 0.0)
    assert run.finished, f"seed {seed}: {run!r}"
    assert run.statistics.examples == 200
    if validation:
        assert run.early_stopping.validated_epochs == 2
        assert run.early_stopping.history.last is not None
        assert (
            run.early_stopping.history.last["metrics"]["accuracy"]
            == -(-validation // 1000) / validation
        )
    if consistency != "bsp":
        assert trained == {(epoch, position) for epoch in (0, 1) for position in range(100)}
    assert run.statistics.test.examples == 30
    assert run.statistics.epochs_done == 2
    assert run.statistics.last_epoch.examples == 100


def test_a_report_after_the_end_begins_no_validation() -> None:
    run = Run(spec("asp", microbatches=1, examples=16, validation_examples=30), 0.0)
    started(run, A)
    work = work_for(run, A, 0.0)
    run.fail("no shard is left", 1, 0.0)
    handled(run, report(A, **done(work)), 0.0)
    assert run.phase is Phase.FINISHED


def test_a_run_that_failed_while_it_stopped_stays_failed_when_its_workers_leave() -> None:
    run = Run(spec(), 0.0)
    started(run, A)
    run.stop("Ctrl-C", 0.0)
    run.fail("no shard is left", 1, 0.0)
    run.evict(A, "gone", 0.0)
    assert (run.status, run.error) == ("failed", "no shard is left")


def test_a_microbatch_that_may_have_died_with_its_primary_before_its_report_is_done_again() -> None:
    run = Run(spec(), 0.0)
    started(run, A)
    mine = work_for(run, A, 0.0)
    assert isinstance(mine, Microbatches)
    handled(run, PrimaryLost(7), 0.0)
    microbatches = [
        (0, microbatch, stop - start, SUMS) for microbatch, start, stop in mine.microbatches
    ]
    handled(run, report(A, microbatches=microbatches, chain_version=6), 0.0)
    assert work_for(run, A, 0.0) == mine
    handled(run, report(A, microbatches=microbatches, chain_version=7), 0.0)
    assert run.step.number == 1


def test_ssp_admits_to_chains_that_have_all_pushes_which_count() -> None:
    run = Run(spec("ssp", microbatches=1), 0.0)
    started(run, A, B)
    lease = work_for(run, A, 0.0)
    assert isinstance(lease, TrainRange)
    handled(run, report(A, ranges=[(lease.lease, 16, 16, SUMS)], chain_version=7), 0.0)
    handled(run, report(B, chain_version=3), 0.0)
    assert PermitPull(B, 0, 7) in handle(run, RequestPull("run", *B, 0), 0.0)


def test_an_epoch_ends_by_its_positions_also_without_results() -> None:
    run = Run(spec(), 0.0)  # 100 examples in minibatches of 16
    step, statistics = run.step, run.statistics
    for _ in range(7):
        step.open(16, run.workers)
        step.close(statistics, run.journal, 1.0)
    assert (statistics.epochs_done, step.epoch, step.position) == (1, 1, 0)

"""BSP windows: how far they reach, when their steps close, and how many microbatches they have."""

from __future__ import annotations

import json
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import Phase, PretrainedLayer
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage
from paramserver.monitor.events.history import History
from paramserver.monitor.events.progress import EventLines
from paramserver.monitor.events.progress_lines import ProgressLines
from paramserver.rpc.wire.registry import decode, encode
from paramserver.scheduler.dispatch.step import MAX_LOOKAHEAD
from paramserver.scheduler.machine.report import describe, summarize
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    SetBatchSize,
    SolverStepDone,
    Speed,
    StepProgress,
    TakeSnapshot,
)
from paramserver.scheduler.state.serialization import dumps, loads
from paramserver.training.events import EventStream
from tests.harness.runs import (
    SUMS,
    A,
    B,
    apply_event,
    microbatches_in,
    plan_of,
    report,
    request_work,
    spec,
    start_run,
    waits_at,
)

C = PeerId("c", 1)
FAST = Speed(example=0.001, step=1e-6)
SOLVER = TableSpec(size=10, consistency="bsp", microbatches=4, combine="solver")


def started(*who: PeerId, **fields: Any) -> TableRun:
    run = TableRun(spec(**{"test_examples": 0, **fields}), 0.0)
    start_run(run, *who)
    return run


def train(run: TableRun, speed: Speed = FAST, *, rounds: int = 1, **speeds: Speed) -> None:
    """Complete all assigned steps, `rounds` times; `speeds` has exceptions by worker name."""
    for _ in range(rounds):
        end = run.step.horizon
        for who, plan in [(who, plan_of(run, who)) for who in run.workers.active]:
            if plan.windows:
                fields = waits_at(plan, end - 1, end) | {"speed": speeds.get(who.name, speed)}
                apply_event(run, report(who, **fields), 0.0)
        assert run.step.number == end


def join(run: TableRun, who: PeerId, speed: Speed = FAST) -> None:
    """Add a worker, and complete its calibration."""
    request_work(run, who, 0.0)
    apply_event(run, report(who, speed=speed), 0.0)


def notices(run: TableRun) -> list[str]:
    """Return the lines about microbatches that the user sees."""
    lines = list[str]()
    EventStream(EventLines(lines.append))(describe(run, 0.0))
    return [line for line in lines if "microbatches" in line]


@pytest.mark.parametrize("slow", [False, True])
def test_late_worker_shares_the_windows_that_nobody_has_reached(slow: bool) -> None:
    run = started(A, epochs=99)
    train(run)
    current = run.step.number
    following = run.step.horizon
    apply_event(run, report(A, **waits_at(plan_of(run, A), following - 1)), 0.0)
    assert current < following < run.step.horizon
    before = plan_of(run, A).revision
    join(run, B, Speed(example=1.0, step=1e-6, warm=True) if slow else FAST)
    assert microbatches_in(plan_of(run, A), following - 1) == [0, 1, 2, 3]
    assert microbatches_in(plan_of(run, B), following) == ([] if slow else [2, 3])
    assert microbatches_in(plan_of(run, A), following) == ([0, 1, 2, 3] if slow else [0, 1])
    assert (plan_of(run, A).revision == before) == slow


@pytest.mark.parametrize(("slowdown", "share"), [(1.4, [2, 3]), (5.0, [])])
def test_late_worker_starts_as_an_equal_unless_it_is_clearly_slower(
    slowdown: float, share: list[int]
) -> None:
    run = started(A, epochs=99)
    train(run)
    join(run, B, FAST._replace(example=slowdown * FAST.example, transfer=1e-5))
    train(run, rounds=2)
    assert microbatches_in(plan_of(run, B), run.step.number) == share


# How far windows reach


def test_windows_span_epochs_and_end_with_the_last() -> None:
    run = started(A, epochs=3)
    horizons = []
    while not run.finished:
        horizons.append(run.step.horizon)
        train(run)
    assert horizons == [2, 6, 14, 21], "an epoch has 7 steps"
    assert [end["step"] for end in run.journal.epochs] == [7, 14, 21]
    assert (run.status, run.statistics.examples) == ("done", 300)


@pytest.mark.parametrize(("pretraining", "steps"), [(0, 7), (2, 21)])
def test_windows_end_at_a_validation(pretraining: int, steps: int) -> None:
    layers = (PretrainedLayer(name="rbm", epochs=pretraining),) if pretraining else ()
    run = started(A, epochs=9, validation_examples=5, pretraining=layers)
    while run.phase is Phase.TRAIN:
        train(run)
    assert (run.phase, run.step.number, run.step.horizon) == (Phase.VALIDATE, steps, steps)


def test_stop_completes_the_assigned_steps_and_no_more() -> None:
    run = started(A, epochs=9)
    train(run, rounds=2)
    horizon = run.step.horizon
    run.stop("Ctrl-C", 0.0)
    apply_event(run, report(A, **waits_at(plan_of(run, A), horizon - 1)), 0.0)
    assert (run.finished, run.step.horizon) == (False, horizon)
    train(run)
    assert (run.status, run.final_step) == ("stopped", horizon)


def test_solver_gets_one_step_at_a_time() -> None:
    run = started(A, table=SOLVER)
    for step in range(1, 5):
        train(run)
        assert (run.phase, run.step.horizon) == (Phase.SOLVE, step)
        apply_event(run, SolverStepDone("run", step, False, False), 0.0)
        assert run.step.horizon == step + 1


@pytest.mark.parametrize(
    ("seconds", "together", "alone"),
    [(1e-6, MAX_LOOKAHEAD, MAX_LOOKAHEAD), (0.012, 50, 25), (0.55, 1, 1), (1.0, 1, 1), (5.0, 0, 0)],
)
def test_lookahead_is_bounded_in_time_and_in_steps(
    seconds: float, together: int, alone: int
) -> None:
    for workers, ahead in (((A, B), together), ((A,), alone)):
        run = started(*workers, microbatches=2, examples=10**6)
        train(run, Speed(0.001, 0.0, seconds), rounds=10)
        assert run.step.horizon - run.step.number == 2 + ahead


@pytest.mark.parametrize(
    ("workers", "example", "sizes"),
    [
        pytest.param((A,), 1e-6, [3500], id="a small model"),
        pytest.param((A,), 8e-5, [2000, 1000, 500], id="a larger one"),
        pytest.param((A,), 1e-3, [1000, 1000, 1000, 500], id="a large one"),
        pytest.param((A, B), 1e-6, [1000, 1000, 1000, 500], id="two workers"),
    ],
)
def test_lone_worker_gets_a_report_interval_of_validation_at_once(
    workers: tuple[PeerId, ...], example: float, sizes: list[int]
) -> None:
    run = started(*workers, validation_examples=3500)
    while run.phase is Phase.TRAIN:
        train(run, FAST._replace(example=example))
    assert run.evaluations.current is not None
    assert [len(span) for span in run.evaluations.current.unassigned] == sizes


@pytest.mark.parametrize("speed", [None, Speed(example=0.3)])
def test_worker_that_has_not_timed_a_step_adds_no_lookahead(speed: Speed | None) -> None:
    run = started(A, B, examples=10**6)
    train(run, Speed(0.3, 0.0, 5.0), rounds=20)
    run.step.reclaim(run.workers.active[B], run.workers)
    at = StepProgress(run.step.number, run.step.number, None)
    apply_event(run, report(B, progress=at, speed=speed), 0.0)
    assert run.step.horizon == run.step.number + 2


def test_snapshot_is_never_inside_an_assigned_window() -> None:
    run = started(A, epochs=9)
    train(run, rounds=2)
    assert run.request_snapshot(20) == run.step.number + 20
    step = run.request_snapshot(1)
    assert step == run.step.horizon > run.step.number + 1
    train(run)
    assert run.snapshot is not None
    assert (run.snapshot["step"], run.snapshot["examples"]) == (step, 200)


def test_batch_size_changes_with_the_next_window() -> None:
    run = started(A, epochs=1)
    apply_event(run, SetBatchSize("run", 40), 0.0)
    train(run, rounds=2)
    assert run.statistics.training.dump()["examples"] == [16, 32, 72, 100]


def test_first_worker_to_return_gets_every_open_step() -> None:
    run = started(A)
    run.evict(A, "gone", 0.0)
    apply_event(run, report(B, progress=StepProgress(1, 0, None)), 0.0)  # assigns step 2
    request_work(run, B, 0.0)
    assert [microbatches_in(plan_of(run, B), step) for step in range(3)] == [[0, 1, 2, 3]] * 3


# Lost metrics


def test_committed_step_waits_for_the_metrics_of_live_workers_only() -> None:
    run = started(A, B)
    apply_event(run, report(A, **waits_at(plan_of(run, A), 1, committed=2)), 0.0)
    assert run.step.number == 0
    run.evict(B, "gone", 0.0)
    apply_event(run, report(A, progress=StepProgress(2, 2, None)), 0.0)
    assert (run.step.number, run.statistics.examples) == (2, 32)
    assert run.step.epoch_sums.means()["loss"] == 1 / 4, "the mean of the examples that are known"


def test_solver_waits_until_lost_metrics_are_recomputed() -> None:
    run = started(A, B, table=SOLVER)
    apply_event(run, report(A, **waits_at(plan_of(run, A), 0, committed=1)), 0.0)
    run.evict(B, "gone", 0.0)
    apply_event(run, report(A, progress=StepProgress(1, 1, None)), 0.0)
    assert run.phase is Phase.TRAIN
    train(run)
    assert run.step.loss_of(0) == (16, 4.0)


@pytest.mark.parametrize("lost", [{0}, {1}, {2}, {0, 1, 2}])
def test_epoch_without_any_metrics_is_counted_and_displayed(lost: set[int]) -> None:
    run = started(A, examples=32, epochs=3, untrained_loss=2.3)
    lines = list[str]()
    history = History()
    streams = EventStream(ProgressLines(lines.append, lambda: run.time)), EventStream(history)
    for epoch in range(3):
        fields = waits_at(plan_of(run, A), 2 * epoch + 1, 2 * epoch + 2)
        fields |= {"microbatches": []} if epoch in lost else {}
        apply_event(run, report(A, **fields), 10.0 * epoch)
        state = json.loads(json.dumps(describe(run, run.time), allow_nan=False))
        assert decode(*encode(summarize(state, 0))).events == state["events"]
        for stream in streams:
            stream(state)
        TableRun(run.spec, 0.0).restore(run.progress(run.time), run.step.number, 0.0)
    assert (run.status, run.statistics.examples) == ("done", 96)
    assert history.columns()["loss"] == [None if epoch in lost else 0.25 for epoch in range(3)]
    assert any(line.startswith("epoch 3/3") for line in lines)


def test_snapshot_counts_steps_that_no_worker_lived_to_report() -> None:
    run = started(A)
    run.evict(A, "gone", 0.0)
    apply_event(run, TakeSnapshot("run", 1, committed=2), 0.0)
    assert (run.progress(0.0)["step"], run.progress(0.0)["position"]) == (2, 32)


# The number of microbatches


def test_microbatches_grow_for_a_worker_that_joins() -> None:
    run = started(A, B, microbatches=2, elastic_microbatches=True, epochs=99)
    train(run, rounds=2)
    request_work(run, C, 0.0)
    train(run)
    assert (run.step.microbatches, notices(run)) == (2, []), "it is not measured yet"
    join(run, C)
    step = run.step.horizon
    train(run, rounds=2)
    assert describe(run, 0.0)["microbatches"] == 3
    own = [microbatches_in(plan_of(run, who), run.step.horizon - 1) for who in (A, B, C)]
    assert own == [[0], [1], [2]]
    assert notices(run) == [
        f"3 workers: a step has 3 microbatches from step {step} on, which changes the rounding; set "
        "train.microbatches for bit-identical results"
    ]
    run.evict(C, "gone", 0.0)
    train(run)
    assert run.step.microbatches == 3, "on one host, the worker is about to restart"


@pytest.mark.parametrize(
    ("fields", "speed"),
    [
        ({"elastic_microbatches": False}, FAST),
        ({"batch_size": 2}, FAST),
        ({}, Speed(example=0.01)),
    ],
    ids=["explicit", "too few examples", "too slow to help"],
)
def test_microbatches_do_not_grow(fields: dict[str, Any], speed: Speed) -> None:
    run = started(A, B, **{"microbatches": 2, "elastic_microbatches": True, "epochs": 9, **fields})
    join(run, C, speed)
    train(run, rounds=3)
    assert (run.step.microbatches, notices(run)) == (2, [])


@pytest.mark.parametrize("death", ["evicted", "disconnected", "suspected", "restarted"])
def test_microbatches_do_not_grow_for_a_replacement(death: str) -> None:
    run = started(A, B, microbatches=2, elastic_microbatches=True, epochs=99)
    train(run)
    if death == "evicted":
        run.evict(B, "gone", 0.0)
    elif death == "disconnected":
        run.workers.connection_lost(B, 0.0)
    elif death == "suspected":
        run.workers.suspect(B)
    join(run, PeerId("b", 2) if death == "restarted" else C)
    horizon = run.step.horizon
    apply_event(run, report(A, **waits_at(plan_of(run, A), horizon - 1)), 0.0)
    assert run.step.horizon > horizon
    assert run.step.microbatches == 2


@pytest.mark.parametrize(
    ("change", "restored"), [({}, 3), ({"elastic_microbatches": False}, 1), ({"batch_size": 2}, 2)]
)
def test_grown_microbatches_are_restored(change: dict[str, Any], restored: int) -> None:
    run = started(A, microbatches=1, elastic_microbatches=True, epochs=99)
    join(run, B)
    join(run, C)
    train(run, rounds=2)
    again = TableRun(run.spec.model_copy(update={"resumed": True, **change}), 0.0)
    again.restore(json.loads(json.dumps(run.progress(0.0))), run.step.number, 0.0)
    window = again.step.assignments[0].window
    assert (window.step, window.microbatches) == (run.step.number, restored)


def test_shares_of_two_and_one_are_whole_subtrees_if_the_slow_worker_joined_first() -> None:
    run = started(A, B, microbatches=3, epochs=99)
    for who, seconds in ((A, 0.02), (B, 0.01)):
        run.workers.active[who].planned_speed = Speed(seconds)
    train(run, rounds=3)
    own = [microbatches_in(plan_of(run, who), run.step.horizon - 1) for who in (A, B)]
    assert own == [[2], [0, 1]]


# Hostile peers and replicas


@pytest.mark.parametrize(
    "fields",
    [
        {"microbatches": [(2, 0, 4, SUMS, None)]},
        {"microbatches": [(0, 4, 4, SUMS, None)]},
        {"microbatches": [(0, -1, 4, SUMS, None)]},
        {"microbatches": [(0, 0, 5, SUMS, None)]},
        {"progress": StepProgress(3, 3, None)},
    ],
)
def test_report_of_unassigned_work_is_rejected(fields: dict[str, Any]) -> None:
    run = started(A)
    before = loads(TableRun, dumps(run), run.spec).step
    with pytest.raises(BadMessage):
        apply_event(run, report(A, **{"progress": StepProgress(1, 1, None), **fields}), 0.0)
    assert run.step == before


def test_extreme_report_assigns_few_steps() -> None:
    run = started(A, B, examples=10**6)
    progress = StepProgress(1 << 40, 0, -1, float(1 << 40))
    apply_event(run, report(A, progress=progress, speed=Speed(1 << 40, 1 << 40, 5e-324)), 0.0)
    assert run.step.number == 0
    assert run.step.horizon <= 4
    assert loads(TableRun, dumps(run), run.spec) == run


def test_snapshot_request_cannot_close_unassigned_steps() -> None:
    run = started(A)
    run.evict(A, "gone", 0.0)
    with pytest.raises(BadMessage, match="not assigned"):
        apply_event(run, TakeSnapshot("run", 1, committed=3), 0.0)
    assert run.step.number == 0


def test_replica_continues_from_open_windows() -> None:
    run = started(A, B, C, epochs=9)
    train(run, rounds=2)
    run.evict(B, "gone", 0.0)
    apply_event(run, report(A, **waits_at(plan_of(run, A), run.step.number + 1)), 0.0)
    assert run.step.results
    again = loads(TableRun, dumps(run), run.spec)
    assert again == run
    assert plan_of(again, A) == plan_of(run, A)
    for each in (run, again):
        train(each, rounds=2)
    assert again.step == run.step

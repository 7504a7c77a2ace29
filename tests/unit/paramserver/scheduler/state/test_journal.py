"""The scheduler's journal: bounded, numbered, and written where the events happen."""

from __future__ import annotations

from pydantic import TypeAdapter

from paramserver.base.identity import PeerId
from paramserver.scheduler.machine.events import Tick
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import CheckpointDone, SetBatchSize
from paramserver.scheduler.run_document import JournalEvent
from paramserver.scheduler.state.journal import MAX_EVENTS, Journal
from tests.harness.runs import A, apply_event, report, request_work, results_for, spec, start_run


def messages(run: TableRun) -> list[str]:
    return [event["message"] for event in run.journal.notices]


def test_journal_keeps_the_most_recent_events() -> None:
    journal = Journal(100.0)
    for number in range(MAX_EVENTS + 5):
        journal.record_worker("joined", f"w{number}", 100.0 + number)
    events = journal.dump()
    assert [event["seq"] for event in events] == list(range(6, MAX_EVENTS + 6))
    assert (events[0]["elapsed"], events[0]["message"]) == (5.0, "w5 joined")


def test_periodic_events_do_not_displace_notices() -> None:
    run = TableRun(spec(examples=16, epochs=2 * MAX_EVENTS, validation_examples=4), 0.0)
    start_run(run, A)
    apply_event(run, SetBatchSize("run", 8), 0.0)
    for number in range(MAX_EVENTS):
        apply_event(run, CheckpointDone("run", number, "here", None), 0.0)
    apply_event(run, CheckpointDone("run", MAX_EVENTS, None, "disk full"), 0.0)
    while not run.finished:
        apply_event(run, report(A, **results_for(request_work(run, A, 0.0))), 0.0)
        if run.evaluations.pending_best is not None:
            run.best_model_saved(run.evaluations.pending_best, 0.0)
    assert messages(run)[3:] == [
        "batch size changed to 8",
        "evaluating on the test data",
        "run done",
    ]
    *_, saved, failed = run.journal.checkpoints
    assert (saved["directory"], failed["message"]) == ("here", "checkpoint failed: disk full")
    events = TypeAdapter(list[JournalEvent]).validate_python(describe(run, 0.0)["events"])
    assert [event["kind"] for event in events[-4:]] == ["epoch", "validation", "phase", "phase"]
    assert len(events) == 3 * MAX_EVENTS + 6


def test_worker_state_changes_are_recorded_once() -> None:
    run = TableRun(spec(timeout=10.0), 0.0)
    start_run(run, A)
    work = request_work(run, A, 0.0)
    for now in (5.0, 11.0, 12.0):
        apply_event(run, report(A, transient_error="shard unreachable"), now)
        apply_event(run, Tick(), now)
    apply_event(run, report(A, **results_for(work)), 13.0)
    apply_event(run, Tick(), 13.0)
    run.evict(A, "no heartbeat", 14.0)
    apply_event(run, report(PeerId("a", 2)), 15.0)
    assert messages(run)[3:] == [
        "a is straggling: shard unreachable",
        "a recovered",
        "a was evicted: no heartbeat",
        "a recovered",
    ]

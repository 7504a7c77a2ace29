"""A peer's operator log: one line per event, and none for brief glitches."""

from __future__ import annotations

from typing import Any

from paramserver.monitor.events.peer_log import AttemptLog
from tests.harness.run_states import FakeClock, epoch_end, notice, state


def run(*events: dict[str, Any], **changes: Any) -> Any:
    """Return a document of the run "digits-1"."""
    return state(*events, run="digits-1", loss=0.5, stopped_because=None, **changes)


def epoch(number: int) -> dict[str, Any]:
    return epoch_end(number, number, total_epochs=6, step=number, metrics={"loss": 1 / number})


def test_run_is_logged_from_start_to_end() -> None:
    lines = list[str]()
    clock = FakeClock()
    log = AttemptLog(lines.append, lines.append, clock)

    def read(document: Any) -> list[str]:
        lines.clear()
        for _ in range(5):
            clock.now += 1
            log.update(("digits-1", 1) if document is not None else None, document)
        return lines

    assert read(run(phase="initialize")) == ["run digits-1 started"]
    journal = [epoch(1)]
    assert read(run(*journal)) == ["epoch 1/6  step 1  loss 1.0000  1.0 s"]
    for kind in ("straggling", "recovered", "evicted"):
        journal.append(notice(kind, f"worker-1 {kind}"))
        assert read(run(*journal)) == [f"worker-1 {kind}"]
    assert read(run(*journal, workers={})) == ["run digits-1 is waiting for a worker"]
    assert read(run(*journal, epoch(5), epoch(6), phase="finished", status="done", epochs=6)) == [
        "epoch 5/6  step 5  loss 0.2000  5.0 s",
        "epoch 6/6  step 6  loss 0.1667  6.0 s",
        "run digits-1 finished after 6 epochs, loss 0.5000",
    ]
    assert read(None) == []


def test_a_restarted_peer_logs_only_new_events() -> None:
    lines: list[str] = []
    attempt = ("digits-1", 1)
    log = AttemptLog(lines.append, lines.append, under_way=[attempt])
    history = [epoch(1), notice("left", "worker-1 left")]
    log.update(attempt, {"run": "digits-1", "at": "shard-0"})
    log.update(attempt, run(*history))
    log.update(attempt, run(*history, notice("left", "worker-2 left")))
    assert lines == ["run digits-1 is in progress", "worker-2 left"]


def test_run_that_ends_between_polls_logs_its_last_epoch() -> None:
    lines: list[str] = []
    log = AttemptLog(lines.append, lines.append, FakeClock())
    log.update(("digits-1", 1), run(epoch(1)))
    log.update(None, run(epoch(1), epoch(2), phase="finished", status="done"))
    assert lines[2:] == [
        "epoch 2/6  step 2  loss 0.5000  2.0 s",
        "run digits-1 finished after 2 epochs, loss 0.5000",
    ]


def test_peers_without_the_scheduler_log_start_and_end() -> None:
    lines: list[str] = []
    log = AttemptLog(lines.append, lines.append, FakeClock())
    for attempt in (("digits-1", 2), ("digits-1", 2), ("iris-2", 1)):
        log.update(attempt, {"run": attempt[0], "at": "shard-0"})
    log.update(None, None)
    assert lines == [
        "run digits-1 resumed",
        "run digits-1 ended",
        "run iris-2 started",
        "run iris-2 ended",
    ]


def test_run_that_is_removed_is_not_blamed_on_its_driver() -> None:
    lines: list[str] = []
    log = AttemptLog(lines.append, lines.append, FakeClock())
    log.update(("digits-1", 1), run(epochs=2))
    log.update(None, run(epochs=2))
    assert lines[-1] == "run digits-1 was stopped after 2 epochs"

"""The contents of events.jsonl, and its behavior on write errors."""

from __future__ import annotations

import json
import resource
from pathlib import Path
from typing import Any

from paramserver.monitor.events.event_log import EventLog
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.run_states import FakeClock, epoch_end, notice, state, validation_end


def read(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_lines_have_the_event_time_and_the_run_status(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    clock = FakeClock(1000.0)
    journal = [notice("phase", "", phase="initialize")]
    with EventLog(path, clock=clock) as log:
        stream = EventStream(log)
        stream(state(*journal, phase="initialize", steps=0, elapsed=0.0))
        clock.now = 1001.0
        stream(state(*journal, steps=12, elapsed=1.0))
        clock.now = 1001.5
        stream(state(*journal, steps=20, elapsed=1.5))  # rate-limited
        journal += [
            epoch_end(1, elapsed=1.75),
            epoch_end(2, elapsed=2.5),
            validation_end(2, 0.7) | {"elapsed": 3.0},
            notice("evicted", "", worker="worker-1", reason="no heartbeat", elapsed=3.25),
        ]
        clock.now = 1003.5
        stream(state(*journal, elapsed=3.5))
        clock.now = 1004.0
        journal.append(notice("phase", "", phase="finished", elapsed=4.0, seq=8))
        stream(state(*journal, phase="finished", elapsed=4.0, test_metrics={"accuracy": 0.97}))
        stream.end(Result("x", "x", status="done"))
    lines = read(path)
    assert [(line["kind"], line["time"], line["step"]) for line in lines] == [
        ("phase", 1000.0, 0),
        ("progress", 1001.0, 12),
        ("epoch", 1001.75, 45),
        ("epoch", 1002.5, 90),
        ("validation", 1003.0, 90),
        ("evicted", 1003.25, 1234),
        ("progress", 1003.5, 1234),
        ("gap", 1003.5, 1234),
        ("phase", 1004.0, 1234),
        ("end", 1004.0, 1234),
    ]
    common = {"time", "kind", "attempt", "step", "epoch", "examples", "metrics",
              "learning_rate", "staleness", "samples_per_second", "workers", "spares"}  # fmt: skip
    assert all(common <= set(line) for line in lines)
    assert lines[3]["metrics"]["loss"] == 0.5
    assert (lines[4]["metrics"]["loss"], lines[4]["best"]) == (0.7, False)
    assert (lines[5]["worker"], lines[5]["reason"]) == ("worker-1", "no heartbeat")
    assert lines[7]["missed"] == 2
    assert (lines[-1]["status"], lines[-1]["test_metrics"]) == ("done", {"accuracy": 0.97})


def test_resumed_run_appends_after_a_truncated_line(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    with EventLog(path) as log:
        EventStream(log)(state(epoch_end(1)))
    with path.open("a") as file:
        file.write('{"time":1,"ki')  # killed in the middle of a line
    with EventLog(path) as log:
        stream = EventStream(log)
        stream(state(epoch_end(2), attempt=2))
        stream(state(epoch_end(2), attempt=3))
    lines = path.read_text().splitlines()
    valid = [json.loads(line) for line in lines if line.endswith("}")]
    assert len(valid) == len(lines) - 1
    epochs = [(line["attempt"], line["epoch"]) for line in valid if line["kind"] == "epoch"]
    assert epochs == [(1, 1), (2, 2), (3, 2)]


def test_full_disk_warns_once_and_leaves_no_partial_line(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    warnings = list[str]()
    clock = FakeClock(1000.0)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with EventLog(path, warnings.append, clock) as log:
        stream = EventStream(log)
        stream(state(steps=1))
        resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 20, limits[1]))
        try:
            for step in range(2, 5):
                clock.now += 1
                stream(state(steps=step))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert len(read(path)) == 1
        clock.now += 1
        stream(state(steps=9))
    assert [line["step"] for line in read(path)] == [1, 9]
    assert len(warnings) == 1
    assert warnings[0].startswith(f"cannot write {path}: ")


def test_missing_directory_does_not_fail_the_run(tmp_path: Path) -> None:
    warnings: list[str] = []
    with EventLog(tmp_path / "none" / "events.jsonl", warnings.append) as log:
        EventStream(log).end(Result("x", "x"))
        EventStream(log)(state())
    assert len(warnings) == 1

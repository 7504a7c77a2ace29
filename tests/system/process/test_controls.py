"""``paramserver runs set`` controls a run of real processes, and its settings survive a resume."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.harness.process import THROTTLED_ENV, Hold, Running, run


@pytest.mark.long
def test_learning_rate_and_disabled_worker_survive_a_resume(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state"), **THROTTLED_ENV}
    output = tmp_path / "run"

    def change(assignment: str, code: int = 0) -> str:
        done = run("paramserver", "runs", "set", assignment, cwd=tmp_path, **env)
        assert (done.returncode, done.stderr.count("\n")) == (code, 1), done.stderr
        return done.stderr

    arguments = ["digits", "--epochs", "100000", "--json", "--peers", "2", "--output", str(output)]
    hold = Hold(tmp_path, gradients=5)  # leaves the CPU to the commands
    with Running("paramserver", "train", *arguments, cwd=tmp_path, **env, **hold.env) as running:
        log = output / "events.jsonl"
        running.wait_until(
            lambda: (
                log.exists()
                and "training started" in (text := log.read_text())
                and text.count('"joined"') >= 2
            )
        )
        change("workers.peer-1.enabled=false")
        assert "no other enabled worker" in change("workers.peer-0.enabled=false", 2)
        assert "starting with step" in change("train.learning_rate=0.0123")
        assert "  disabled peer-1\n" in run("paramserver", "status", cwd=tmp_path, **env).stdout
        hold.release()  # a stop waits for the assigned steps
        running.signal(signal.SIGTERM)
        _, stopped = running.finish()
    assert stopped["status"] == "stopped"
    epochs = stopped["epochs"] + 1
    again = ["--resume", str(output), "--set", f"train.epochs={epochs}", "--json"]
    done = run("paramserver", "train", *again, cwd=tmp_path, seconds=100.0, **env)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["examples"] == epochs * 1438
    events = [json.loads(line) for line in log.read_text().splitlines()]
    disabled = [(e["attempt"], e["worker"]) for e in events if e["kind"] == "disabled"]
    assert disabled == [(1, "peer-1"), (2, "peer-1")]
    assert [e["learning_rate"] for e in events if e["kind"] == "learning_rate"] == [0.0123]
    assert [e["learning_rate"] for e in events if e["kind"] == "epoch"][-1] == 0.0123

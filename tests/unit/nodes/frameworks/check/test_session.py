"""What ``paramserver check`` runs, concludes, and says that it is waiting for."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodes.frameworks.check.comparison import Observation
from nodes.frameworks.check.journal import CheckEvent, Instructions, RehearsalJournal
from nodes.frameworks.check.scenarios import KILL, REPEAT, Scenario
from nodes.frameworks.check.session import CheckSession, _awaited
from tests.harness.command import run_in_process


def test_a_pause_does_not_wait_for_a_new_worker(tmp_path: Path) -> None:
    journal = RehearsalJournal(tmp_path / "journal")
    journal.create(Instructions(epochs=3, steps=6, timeout=600.0))
    journal.append(CheckEvent("step", step=9))
    journal.append(CheckEvent("fault", step=9))
    assert _awaited(REPEAT, journal) == "the code after step 9"
    assert _awaited(KILL, journal) == "a new worker"


def test_unlike_gpus_that_hold_one_copy_each_leave_three_scenarios_undecided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observe(session: CheckSession, scenario: Scenario, _: int) -> Observation:
        variables = session._environment(RehearsalJournal(tmp_path))
        assert "PARAMSERVER_WARN_ONLY" not in variables
        assert variables["XLA_FLAGS"] == "--mine --xla_gpu_deterministic_ops=true"
        assert variables["CUBLAS_WORKSPACE_CONFIG"] == ":4096:8"
        if scenario.workers == "1":
            kinds = ("boundary", "fault", "started")
            records = [CheckEvent(kind, step=1) for kind in kinds]
            return Observation([*records, CheckEvent("step", step=2)])
        if variables["CUDA_VISIBLE_DEVICES"] == "3":
            return Observation([CheckEvent("out_of_memory")], error="ended")
        return Observation([CheckEvent("device", text=name) for name in ("large", "small")])

    monkeypatch.setattr(CheckSession, "_observe", observe)
    (tmp_path / "fit.py").touch()
    variables = {
        "CUDA_VISIBLE_DEVICES": "3,4",
        "XLA_FLAGS": "--mine",
        "PARAMSERVER_WARN_ONLY": '["drift"]',
    }
    done = run_in_process("paramserver", "check", "--json", "fit.py", cwd=tmp_path, **variables)
    assert done.returncode == 4, done.stderr
    document = json.loads(done.stdout)
    assert document["status"] == "inconclusive"
    passed = [one["name"] for one in document["scenarios"] if one["status"] == "passed"]
    assert passed == ["alone", "alone again", "resume"]
    assert "undecided: two copies of the model do not fit: give" in done.stderr

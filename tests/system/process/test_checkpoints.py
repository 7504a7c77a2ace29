"""Checkpoints through the CLI: kill and resume, graceful shutdown, and on-demand checkpoints."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from paramserver.checkpoint.runs.saved import load_latest
from tests.harness.process import (
    THROTTLED_ENV,
    Hold,
    Running,
    run,
    wait_for_exit,
)


def test_sigterm_to_the_last_replica_checkpoints_the_run(tmp_path: Path) -> None:
    arguments = ["train", "digits", "--epochs", "100000", "--json", "--peers", "1"]
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "step" in running.stderr)
        os.kill(running.children()["peer-0"], signal.SIGTERM)
        code, result = running.finish()
        said = running.stderr
    assert (code, result["status"]) == (75, "stopped"), said
    assert "peer-0, which holds slices, is leaving" in result["stopped_because"]
    assert f"--resume {result['output']}" in said
    saved = load_latest(tmp_path / result["output"])
    assert saved.spec.name == result["run"]
    assert saved.run["steps"] >= result["steps"] > 0


@pytest.mark.long
def test_sigterm_hands_off_slices(tmp_path: Path) -> None:
    arguments = ["train", "digits", "--epochs", "8", "--peers", "3", "--json"]
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "3 workers" in running.stderr)
        leaver = running.children()["peer-0"]  # holds the first slices and the scheduler
        os.kill(leaver, signal.SIGTERM)
        assert wait_for_exit([leaver], 30.0) == []
        code, result = running.finish()
    assert (code, result["status"]) == (0, "done"), running.stderr
    assert (result["examples"], result["repeated_examples"]) == (8 * 1438, 0)


@pytest.mark.long
def test_copied_checkpoints_include_the_best_model(tmp_path: Path) -> None:
    small = ("--peers", "1", "--device", "numpy")
    arguments = [*("train", "digits", "--epochs", "2", "--set", "data.validation=0.2"), *small]
    done = run("paramserver", *arguments, "--json", "--output", "one", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    copy = shutil.copytree(tmp_path / "one" / "checkpoints", tmp_path / "copy" / "checkpoints")
    arguments = ["train", "--resume", str(copy), "--epochs", "3", "--json"]
    again = run("paramserver", *arguments, cwd=tmp_path)
    assert again.returncode == 0, again.stderr
    assert json.loads(again.stdout)["output"] == str(copy.parent)
    assert (copy.parent / "best.safetensors").exists()
    assert load_latest(copy).step > load_latest(tmp_path / "one").step


@pytest.mark.long  # tests/system/cluster/test_drain.py covers the drain
def test_sigterm_shuts_a_worker_down_gracefully(tmp_path: Path) -> None:
    arguments = [
        *("train", "digits", "--json", "--consistency", "asp", "--epochs", "10"),
        *("--shards", "1", "--workers", "2"),
    ]
    hold = Hold(tmp_path, gradients=50)
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: "2 workers" in running.stderr)
        leaver = running.children()["worker-1"]
        os.kill(leaver, signal.SIGTERM)
        assert wait_for_exit([leaver], 30.0) == []
        hold.release()
        code, result = running.finish()
    assert (code, result["status"]) == (0, "done")
    assert result["examples"] == 10 * 1438
    assert result["repeated_examples"] == 0


def test_checkpoint_on_demand_and_batch_size_change(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}
    none = run("paramserver", "runs", "checkpoint", cwd=tmp_path, **env)
    assert none.returncode == 3
    assert "no local run in progress" in none.stderr
    arguments = ["train", "digits", "--epochs", "100000", "--json", "--peers", "1"]
    idle = {**THROTTLED_ENV, **Hold(tmp_path, gradients=50).env}  # leaves the CPU to the commands
    with Running("paramserver", *arguments, cwd=tmp_path, **env, **idle) as running:
        running.wait_until(lambda: "step" in running.stderr)
        seen = json.loads(run("paramserver", "status", "--json", cwd=tmp_path, **env).stdout)
        roles = {peer["name"]: len(peer["roles"]) for peer in seen["members"].values()}
        assert roles == {"launcher": 0, "peer-0": 2}
        (table,) = seen["map"]["tables"].values()
        assert sum(peer["slices"] for peer in table["peers"]) == table["slices"] > 0
        assert (seen["run"]["phase"], seen["run"]["total_epochs"]) == ("train", 100_000)
        configured = run("paramserver", "config", "get", seen["run"]["run"], cwd=tmp_path, **env)
        assert json.loads(configured.stdout)["recipe"]["train"]["epochs"] == 100_000
        asked = run("paramserver", "runs", "checkpoint", cwd=tmp_path, **env)
        assert asked.returncode == 0, asked.stderr
        directory = Path(asked.stdout.strip())
        assert load_latest(directory).directory == directory
        output = directory.parent.parent
        for arguments in (["--resume", str(output)], ["digits", "--output", str(output)]):
            twice = run("paramserver", "train", *arguments, cwd=tmp_path, **env)
            assert twice.returncode == 2, "the running launcher must lock the directory"
            assert str(output) in twice.stderr
        for value, code in (("32", 0), ("1000000", 2), ("many", 2)):
            done = run(
                "paramserver", "runs", "set", f"train.batch_size={value}", cwd=tmp_path, **env
            )
            assert done.returncode == code, done.stderr
            assert done.stderr.count("\n") == 1
        running.signal(signal.SIGTERM)
        code, result = running.finish()
    assert (code, result["status"]) == (-signal.SIGTERM, "stopped")
    done = run(
        *(
            "paramserver",
            "train",
            "--resume",
            str(directory),
            "--set",
            "train.optimizer=adam",
            "--json",
        ),
        cwd=tmp_path,
    )
    assert done.returncode == 2
    assert "train.optimizer: cannot change when resuming" in done.stderr

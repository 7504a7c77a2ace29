"""Checkpoints through the CLI: kill and resume, graceful shutdown, and on-demand checkpoints."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.models.file import read_model
from nodes.builtin.recipe.loading import load_recipe
from paramserver.checkpoint.runs.files import load_latest
from tests.harness.cluster import train_reference
from tests.harness.process import (
    SLOW_WORKERS,
    THROTTLED_ENV,
    Hold,
    Running,
    run,
    signal_all,
    wait_for_exit,
)

DIGITS = ["train", "digits", "--json", "--set", "train.microbatches=4"]
TOPOLOGIES = (
    ["--peers", "1"],
    ["--peers", "3"],
    ["--shards", "2", "--workers", "2"],
    ["--shards", "1", "--workers", "4"],
)


def kill_all(running: Running) -> None:
    """Kill the launcher and its peers, all by SIGKILL."""
    pids = [running.process.pid, *running.children().values()]
    signal_all(pids, signal.SIGKILL)
    running.process.wait()
    assert wait_for_exit(pids[1:], 30.0) == []


def kill_and_resume(tmp_path: Path, seed: int, kills: int, epochs: int, max_delay: float) -> None:
    """Kill a run at random times, resume it on random topologies, and compare the final weights."""
    rng = random.Random(seed)
    arguments = [*DIGITS, "--epochs", str(epochs)]
    frequent = ["--set", "checkpoint.every=0.2"]
    made = tmp_path / "killed" / "checkpoints"
    command = [*arguments, "--output", "killed", *frequent]
    killed = 0
    while True:
        topology = rng.choice(TOPOLOGIES)
        throttled = SLOW_WORKERS if killed < kills else {}
        with Running("paramserver", *command, *topology, cwd=tmp_path, **throttled) as running:
            if killed >= kills:
                code, result = running.finish(400.0)
                assert (code, result["status"]) == (0, "done"), running.stderr
                break
            running.wait_until(lambda: "step" in running.stderr)
            try:
                running.process.wait(rng.uniform(0.0, max_delay))
            except subprocess.TimeoutExpired:
                kill_all(running)
                killed += 1
            else:
                raise AssertionError(
                    f"the run finished after only {killed} kills: {running.stderr}"
                )
        if made.is_dir() and any(made.glob("[!.]*")):
            command = ["train", "--json", "--resume", "killed", *frequent]
    check_undisturbed(tmp_path, result, epochs)


def check_undisturbed(tmp_path: Path, result: dict[str, Any], epochs: int) -> None:
    """Check that the run in ``killed`` ended as one that was never killed does."""
    assert result["status"] == "done"
    assert (result["epochs"], result["examples"]) == (epochs, epochs * 1438)
    weights = read_model(tmp_path / "killed" / "model.safetensors").weights
    alone = train_reference(load_recipe("digits", flags={"train.epochs": epochs}).config, 4)
    assert weights.tobytes() == alone.tobytes()


def test_killed_run_resumes_bit_identically_on_another_topology(tmp_path: Path) -> None:
    hold, epochs = Hold(tmp_path, gradients=100), 4
    first = (*DIGITS, "--epochs", str(epochs), "--output", "killed", "--peers", "2")
    often, saved = ("--set", "checkpoint.every=0.2"), "killed/checkpoints/[!.]*"
    with Running(
        "paramserver", *first, *often, cwd=tmp_path, **SLOW_WORKERS, **hold.env
    ) as running:
        running.wait_until(lambda: "step" in running.stderr)
        early = {*tmp_path.glob(saved)}
        running.wait_until(lambda: bool({*tmp_path.glob(saved)} - early))
        kill_all(running)
    assert 0 < load_latest(tmp_path / "killed", print).step < epochs * 45
    done = run("paramserver", "train", "--json", "--resume", "killed", "--peers", "1", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    check_undisturbed(tmp_path, json.loads(done.stdout), epochs)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_twenty_kills_at_random_moments(tmp_path: Path, seed: int) -> None:
    kill_and_resume(tmp_path, seed, kills=20, epochs=300, max_delay=1.0)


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
    saved = load_latest(tmp_path / result["output"], print)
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
def test_copied_checkpoint_includes_its_best_model(tmp_path: Path) -> None:
    small = ("--peers", "1", "--device", "numpy")
    arguments = [*("train", "digits", "--epochs", "2", "--set", "data.validation=0.2"), *small]
    done = run("paramserver", *arguments, "--json", "--output", "one", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    (made,) = (tmp_path / "one" / "checkpoints").iterdir()
    copy = shutil.copytree(made, tmp_path / "copy")
    arguments = ["train", "--resume", str(copy), "--epochs", "3", "--json"]
    again = run("paramserver", *arguments, cwd=tmp_path)
    assert again.returncode == 0, again.stderr
    directory = json.loads(again.stdout)["output"]
    assert (tmp_path / directory / "best.safetensors").exists()
    twice = run("paramserver", *arguments, cwd=tmp_path)
    assert twice.returncode == 2, "must not overwrite a run that may be further along"
    assert f"continue with --resume {directory}" in twice.stderr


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
        roles = {peer["name"]: len(peer["roles"]) for peer in seen["peers"]}
        assert roles == {"launcher": 0, "peer-0": 2}
        (table,) = seen["tables"].values()
        assert sum(peer["slices"] for peer in seen["peers"]) == table["slices"] > 0
        assert (seen["run"]["phase"], seen["run"]["total_epochs"]) == ("train", 100_000)
        configured = run("paramserver", "config", "get", seen["run"]["run"], cwd=tmp_path, **env)
        assert json.loads(configured.stdout)["recipe"]["train"]["epochs"] == 100_000
        asked = run("paramserver", "runs", "checkpoint", cwd=tmp_path, **env)
        assert asked.returncode == 0, asked.stderr
        directory = Path(asked.stdout.strip())
        assert (directory / "manifest.json").exists()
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

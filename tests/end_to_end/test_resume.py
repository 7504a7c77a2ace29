"""A run that is killed resumes from its checkpoint, and ends with the same weights."""

from __future__ import annotations

import json
import random
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.models.file import read_model
from nodes.builtin.recipe.loading import load_recipe
from paramserver.checkpoint.runs.saved import load_latest
from tests.harness.cluster import train_reference
from tests.harness.process import (
    SLOW_WORKERS,
    Hold,
    Running,
    run,
    signal_all,
    wait_for_exit,
)

pytestmark = pytest.mark.usefixtures("no_orphans")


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
        if any(made.glob("log/*.ack")):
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
    hold = Hold(tmp_path, gradients=100)
    epochs = 4
    first = (*DIGITS, "--epochs", str(epochs), "--output", "killed", "--peers", "2")
    often = ("--set", "checkpoint.every=0.2")
    saved = "killed/checkpoints/log/*.ack"
    with Running(
        "paramserver", *first, *often, cwd=tmp_path, **SLOW_WORKERS, **hold.env
    ) as running:
        running.wait_until(lambda: "step" in running.stderr)
        early = {*tmp_path.glob(saved)}
        running.wait_until(lambda: bool({*tmp_path.glob(saved)} - early))
        kill_all(running)
    assert 0 < load_latest(tmp_path / "killed").step < epochs * 45
    done = run("paramserver", "train", "--json", "--resume", "killed", "--peers", "1", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    check_undisturbed(tmp_path, json.loads(done.stdout), epochs)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_twenty_kills_at_random_moments(tmp_path: Path, seed: int) -> None:
    kill_and_resume(tmp_path, seed, kills=20, epochs=300, max_delay=1.0)

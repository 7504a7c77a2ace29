"""The `train` command with real processes: results, peer failures and signals."""

from __future__ import annotations

import hashlib
import json
import os
import signal
from pathlib import Path

import pytest

from paramserver.scheduler.dispatch.local_steps import most_steps
from tests.harness.process import THROTTLED_ENV, Running, run, wait_for_exit

pytestmark = pytest.mark.usefixtures("no_orphans")


@pytest.mark.parametrize(
    ("consistency", "peers"),
    [
        pytest.param("bsp", "--shards 2 --workers 1", marks=pytest.mark.long),
        ("asp", "--workers 2 --device numpy"),
    ],
)
def test_dedicated_shards_and_workers(tmp_path: Path, consistency: str, peers: str) -> None:
    arguments = [*peers.split(), "--consistency", consistency]
    done = run("paramserver", "train", "iris", "--json", *arguments, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["examples"] == 40 * 120
    assert result["peers"] == 3
    assert result["accuracy"] >= 0.8


@pytest.mark.long  # test_cluster_guides.py compares the bits of two clusters
def test_bsp_model_file_is_identical_on_any_topology(tmp_path: Path) -> None:
    seen = set()
    for number, topology in enumerate(
        (["--peers", "1"], ["--peers", "3"], ["--shards", "2", "--workers", "2"])
    ):
        done = run(
            *(
                "paramserver",
                "train",
                "digits",
                "--json",
                "--epochs",
                "2",
                "--set",
                "train.microbatches=4",
            ),
            *("--output", f"out{number}", *topology),
            cwd=tmp_path,
        )
        assert done.returncode == 0, done.stderr
        file = (tmp_path / f"out{number}" / "model.safetensors").read_bytes()
        seen.add((hashlib.sha256(file).hexdigest(), json.loads(done.stdout)["test_loss"]))
    assert len(seen) == 1


@pytest.mark.long  # `test_replacement` kills a peer in each run of the tests
@pytest.mark.parametrize("consistency", ["bsp", "asp"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_work_of_a_dead_or_frozen_worker_is_reassigned(
    tmp_path: Path, consistency: str, number: signal.Signals
) -> None:
    arguments = [
        *("train", "digits", "--json", "--shards", "1", "--workers", "3"),
        *("--consistency", consistency, "--epochs", "15", "--set", "cluster.timeout=5"),
    ]
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "3 workers" in running.stderr)  # all have joined the run
        victim = running.children()["worker-1"]
        os.kill(victim, number)
        code, result = running.finish()
        said = running.stderr
    assert (code, result["status"]) == (0, "done"), said
    assert result["examples"] == 15 * 1438
    assert result["accuracy"] > 0.9
    assert result["longest_pause"] <= 5 + 1
    assert "worker-1 was evicted" in said
    if consistency == "bsp":
        assert result["repeated_examples"] == 0
        assert result["steps"] == 15 * 45
    else:
        # A worker holds the assignments of its last cycle, and two more. Its share is 11 examples.
        assert 0 <= result["repeated_examples"] <= 4 * most_steps(15 * 1438 / 32) * 11
    assert wait_for_exit([victim], 30.0) == []


def test_peers_exit_when_the_launcher_is_killed(tmp_path: Path) -> None:
    with Running(
        *("paramserver", "train", "digits", "--epochs", "10000"), cwd=tmp_path, **THROTTLED_ENV
    ) as running:
        running.wait_until(lambda: "step" in running.stderr)
        children = list(running.children().values())
        assert len(children) == 2
        os.kill(children[0], signal.SIGSTOP)  # the other one can read its lifeline
        running.signal(signal.SIGKILL)
        running.process.wait()
        assert wait_for_exit(children, 30.0) == []


def test_peers_exit_if_the_launcher_dies_before_bootstrap(tmp_path: Path) -> None:
    with Running("paramserver", "train", "digits", cwd=tmp_path) as running:
        running.wait_until(lambda: len(running.children()) == 2)
        children = list(running.children().values())
        running.signal(signal.SIGKILL)
        assert wait_for_exit(children, 30.0) == [], "peers check the launcher after their imports"


@pytest.mark.long  # test_checkpoints.py also ends a run with SIGTERM
def test_signal_stops_the_run_gracefully(tmp_path: Path) -> None:
    # test_progress.py sends SIGINT and SIGHUP, through a terminal.
    arguments = ["train", "digits", "--epochs", "10000", "--json"]
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "step" in running.stderr)
        running.signal(signal.SIGTERM)
        code, result = running.finish()
    assert code == -signal.SIGTERM, "the exit status must report the signal"
    assert result["status"] == "stopped"
    assert result["steps"] > 0
    assert (tmp_path / result["output"] / "model.safetensors").exists()


@pytest.mark.parametrize("late", [False, pytest.param(True, marks=pytest.mark.long)])
def test_signal_before_the_run_starts_reports_stopped(tmp_path: Path, late: bool) -> None:
    with Running(
        "paramserver", "train", "digits", "--epochs", "10000", "--json", cwd=tmp_path
    ) as running:
        running.wait_until(lambda: len(running.children()) == 2)
        children = list(running.children().values())
        if late:
            running.wait_until(lambda: "status page" in running.stderr)
        running.signal(signal.SIGINT)
        code, result = running.finish()
        assert wait_for_exit(children, 30.0) == []
    assert code == -signal.SIGINT
    assert result["status"] == "stopped"
    assert (tmp_path / "runs").exists() == (result["output"] is not None)


def test_losing_the_last_replica_names_the_peer(tmp_path: Path) -> None:
    no_recovery = (
        "--set",
        "train.max_restarts=0",
        "--set",
        "cluster.replicas=1",
        "--set",
        "cluster.timeout=5",
    )
    arguments = ["train", "digits", "--epochs", "10000", "--json", *no_recovery]
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "step" in running.stderr)
        os.kill(running.children()["peer-1"], signal.SIGKILL)
        code, result = running.finish()
    assert code == 75
    assert result["status"] == "failed"
    assert "lost peer-1 at 127.0.0.1:" in result["error"]
    assert "of 5 slices" in result["error"]


@pytest.mark.long  # test_cluster_guides.py trains it with the README's commands
def test_digits_reaches_its_accuracy_with_the_defaults(tmp_path: Path) -> None:
    done = run("paramserver", "train", "digits", "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["status"], result["examples"]) == ("done", 30 * 1438)
    assert result["accuracy"] >= 0.96

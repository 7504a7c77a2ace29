"""Runs recover promptly when processes are frozen and thawed, as by `docker pause` or Slurm."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from nodes.builtin.models.file import read_model
from nodes.builtin.recipe.loading import load_recipe
from paramserver.checkpoint.runs.saved import load_latest
from tests.harness.cluster import train_reference
from tests.harness.faults.pausable_run import FreezeTarget, PausableRun
from tests.harness.process import THROTTLE_PATH, THROTTLED_ENV, Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")

TIMEOUT = 1.0
RECOVERY_TIMEOUT = 7.0
EPOCHS = 10_000
"""More epochs than any test completes."""
RECOVERY_LIMIT = 30.0
"""Half of the default recovery timeout. simulation/test_slow_runs.py checks the exact time."""


def freeze_and_thaw(
    directory: Path,
    target: FreezeTarget,
    consistency: str,
    seconds: float,
    zookeeper: str | None = None,
) -> None:
    """Freeze `target` for `seconds`; check that all workers recover and that no update is lost."""
    # Time during which every process is frozen must not count toward the recovery timeout.
    outlasts = target == "everything" and seconds > RECOVERY_TIMEOUT
    options = ("--set", f"cluster.recovery_timeout={RECOVERY_TIMEOUT}") if outlasts else ()
    with PausableRun(
        directory, consistency, zookeeper, epochs=EPOCHS, timeout=TIMEOUT, options=options
    ) as paused:
        paused.freeze(target)
        time.sleep(seconds)  # the freeze duration is the parameter under test
        paused.thaw()
        paused.seconds_until_recovered(RECOVERY_LIMIT)
        paused.terminate()
        _, result = paused.finish()
        assert result["status"] == "stopped", paused.stderr
    if consistency == "bsp":
        recipe = load_recipe("digits", flags={"train.epochs": EPOCHS}).config
        weights = read_model(directory / "run" / "model.safetensors").weights
        alone = train_reference(recipe, 2, steps=result["steps"])
        assert weights.tobytes() == alone.tobytes()


@pytest.mark.long  # simulation/test_slow_runs.py freezes all peers, and test_progress.py a real one
@pytest.mark.parametrize(("target", "consistency"), [("everything", "bsp"), ("worker", "asp")])
def test_workers_recover_promptly_after_a_freeze(
    tmp_path: Path, target: FreezeTarget, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", THROTTLE_PATH)
    if consistency != "bsp":  # BSP weights are compared with the default device's
        monkeypatch.setenv("PARAMSERVER_DEVICE__SELECT", "numpy")
    freeze_and_thaw(tmp_path, target, consistency, 2 * TIMEOUT)


EVERY = [
    pytest.param(target, consistency, seconds, marks=pytest.mark.long)
    for target in ("everything", "scheduler", "worker")
    for consistency in ("bsp", "ssp", "asp")
    for seconds in (0.5 * TIMEOUT, 8 * TIMEOUT)
]


@pytest.mark.parametrize(("target", "consistency", "seconds"), EVERY)
def test_run_survives_any_freeze(
    tmp_path: Path, target: FreezeTarget, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, target, consistency, seconds)


@pytest.mark.parametrize(("target", "consistency", "seconds"), EVERY)
def test_run_survives_any_freeze_with_zookeeper(
    tmp_path: Path, zookeeper: str, target: FreezeTarget, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, target, consistency, seconds, f"{zookeeper}/{tmp_path.name}")


@pytest.mark.long
def test_run_without_workers_is_checkpointed_on_sigterm(tmp_path: Path) -> None:
    with PausableRun(tmp_path, "bsp", epochs=EPOCHS, timeout=TIMEOUT) as paused:
        paused.freeze("workers")
        paused.wait_until(lambda: paused.stderr.count(" was evicted: ") == 2)
        asked = run("paramserver", "runs", "checkpoint", cwd=tmp_path)
        assert asked.returncode == 0, asked.stderr
        assert load_latest(Path(asked.stdout.strip())).is_named
        paused.terminate()
        _, result = paused.finish()
    assert (result["status"], result["stopped_because"]) == ("stopped", "SIGTERM")
    saved = load_latest(tmp_path / "run")
    assert str(saved.directory) == result["checkpoint"]
    assert saved.run["steps"] >= result["steps"] > 0


@pytest.mark.long  # test_replacement.py kills a peer too
@pytest.mark.parametrize("victim", ["peer-0", "peer-1"])
def test_training_continues_promptly_after_a_peer_is_killed(tmp_path: Path, victim: str) -> None:
    arguments = ["train", "digits", "--json", "--epochs", "100000", "--peers", "2"]
    unhurried = ("--set", "cluster.timeout=160")  # a request may wait for a quarter of that
    with Running("paramserver", *arguments, *unhurried, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: "training on 2 workers" in running.stderr)
        running.wait_until(lambda: "  step " in running.stderr)
        os.kill(running.children()[victim], signal.SIGKILL)
        running.wait_until(lambda: "epoch " in running.stderr.partition(f"{victim} recovered")[2])
        running.process.send_signal(signal.SIGINT)
        _, result = running.finish()
    assert result["replaced_peers"] == 1
    assert result["longest_pause"] < 30.0

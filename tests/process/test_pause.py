"""Runs recover promptly when processes are frozen and thawed, as by `docker pause` or Slurm."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from nodes.models.file import read_model
from nodes.recipe.loading import load_recipe
from paramserver.checkpoint.files import load_latest
from tests.harness.cluster import train_alone
from tests.harness.faults.pause import PausedRun, What
from tests.harness.process import RESTING, run

pytestmark = pytest.mark.usefixtures("no_orphans")

TIMEOUT = 1.0
RECOVERY_TIMEOUT = 7.0
EPOCHS = 10_000
"""More epochs than any test completes."""
RECOVERY_LIMIT = 5.0
"""Seconds after the thaw within which every worker must make progress."""


def freeze_and_thaw(
    directory: Path, what: What, consistency: str, seconds: float, zookeeper: str | None = None
) -> None:
    """Freeze `what` for `seconds`; check that all workers recover and that no update is lost."""
    # Time during which every process is frozen must not count toward the recovery timeout.
    options = (
        ("--set", f"cluster.recovery_timeout={RECOVERY_TIMEOUT}") if what == "everything" else ()
    )
    with PausedRun(
        directory, consistency, zookeeper, epochs=EPOCHS, timeout=TIMEOUT, options=options
    ) as paused:
        paused.freeze(what)
        time.sleep(seconds)  # the freeze duration is the parameter under test
        paused.thaw()
        paused.seconds_until_back(RECOVERY_LIMIT)
        paused.ask_to_end()
        _, result = paused.finish()
        assert result["status"] == "stopped", paused.said
    if consistency == "bsp":
        recipe = load_recipe("digits", flags={"train.epochs": EPOCHS}).config
        weights = read_model(directory / "run" / "model.safetensors").weights
        alone = train_alone(recipe, 2, steps=result["steps"])
        assert weights.tobytes() == alone.tobytes()


@pytest.mark.parametrize(
    ("what", "consistency"),
    [("everything", "bsp"), pytest.param("worker", "asp", marks=pytest.mark.long)],
)
def test_workers_recover_promptly_after_a_freeze(
    tmp_path: Path, what: What, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", RESTING)
    if consistency != "bsp":  # BSP weights are compared with the default device's
        monkeypatch.setenv("PARAMSERVER_DEVICE__SELECT", "numpy")
    freeze_and_thaw(tmp_path, what, consistency, 2 * TIMEOUT)


EVERY = [
    pytest.param(what, consistency, seconds, marks=pytest.mark.long)
    for what in ("everything", "scheduler", "worker")
    for consistency in ("bsp", "ssp", "asp")
    for seconds in (0.5 * TIMEOUT, 8 * TIMEOUT)
]


@pytest.mark.parametrize(("what", "consistency", "seconds"), EVERY)
def test_run_survives_any_freeze(
    tmp_path: Path, what: What, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, what, consistency, seconds)


@pytest.mark.parametrize(("what", "consistency", "seconds"), EVERY)
def test_run_survives_any_freeze_with_zookeeper(
    tmp_path: Path, zookeeper: str, what: What, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, what, consistency, seconds, f"{zookeeper}/{tmp_path.name}")


@pytest.mark.long
def test_run_without_workers_is_checkpointed_on_sigterm(tmp_path: Path) -> None:
    with PausedRun(tmp_path, "bsp", epochs=EPOCHS, timeout=TIMEOUT) as paused:
        paused.freeze("workers")
        paused.wait_until(lambda: paused.said.count(" was evicted: ") == 2)
        asked = run("paramserver", "checkpoint", cwd=tmp_path)
        assert asked.returncode == 0, asked.stderr
        assert (Path(asked.stdout.strip()) / "manifest.json").exists()
        paused.ask_to_end()
        _, result = paused.finish()
    assert (result["status"], result["stopped_because"]) == ("stopped", "SIGTERM")
    saved = load_latest(tmp_path / "run", print)
    assert str(saved.directory) == result["checkpoint"]
    assert saved.run["steps"] >= result["steps"] > 0

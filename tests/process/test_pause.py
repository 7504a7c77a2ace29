"""Processes that are frozen and thawed, as by `docker pause` or Slurm: all work again at once."""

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
"""More than a test lets the run do."""
SOON = 5.0
"""Seconds after the thaw in which every worker must have brought new work."""


def freeze_and_thaw(
    folder: Path, what: What, consistency: str, seconds: float, zookeeper: str | None = None
) -> None:
    """Freeze a microbatch of a run for so long; see that all workers come back, and that nothing is lost."""
    # Only the time in which others could have come back counts against a run.
    patience = (
        ("--set", f"cluster.recovery_timeout={RECOVERY_TIMEOUT}") if what == "everything" else ()
    )
    with PausedRun(
        folder, consistency, zookeeper, epochs=EPOCHS, timeout=TIMEOUT, options=patience
    ) as paused:
        paused.freeze(what)
        time.sleep(seconds)  # how long they are frozen is what is tried
        paused.thaw()
        paused.seconds_until_back(SOON)
        paused.ask_to_end()
        _, result = paused.finish()
        assert result["status"] == "stopped", paused.said
    if consistency == "bsp":
        recipe = load_recipe("digits", flags={"train.epochs": EPOCHS}).config
        weights = read_model(folder / "run" / "model.safetensors").weights
        alone = train_alone(recipe, 2, steps=result["steps"])
        assert weights.tobytes() == alone.tobytes()


@pytest.mark.parametrize(
    ("what", "consistency"),
    [("everything", "bsp"), pytest.param("worker", "asp", marks=pytest.mark.long)],
)
def test_everybody_is_back_soon_after_the_thaw(
    tmp_path: Path, what: What, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", RESTING)
    if consistency != "bsp":  # whose weights are compared
        monkeypatch.setenv("PARAMSERVER_DEVICE__SELECT", "numpy")
    freeze_and_thaw(tmp_path, what, consistency, 2 * TIMEOUT)


EVERY = [
    pytest.param(what, consistency, seconds, marks=pytest.mark.long)
    for what in ("everything", "scheduler", "worker")
    for consistency in ("bsp", "ssp", "asp")
    for seconds in (0.5 * TIMEOUT, 8 * TIMEOUT)
]


@pytest.mark.parametrize(("what", "consistency", "seconds"), EVERY)
def test_any_microbatch_may_freeze_for_any_time(
    tmp_path: Path, what: What, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, what, consistency, seconds)


@pytest.mark.parametrize(("what", "consistency", "seconds"), EVERY)
def test_any_microbatch_may_freeze_for_any_time_while_sessions_end_at_a_zookeeper(
    tmp_path: Path, zookeeper: str, what: What, consistency: str, seconds: float
) -> None:
    freeze_and_thaw(tmp_path, what, consistency, seconds, f"{zookeeper}/{tmp_path.name}")


@pytest.mark.long
def test_a_run_without_workers_is_saved_when_it_is_told_to_end(tmp_path: Path) -> None:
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

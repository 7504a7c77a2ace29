"""What every launcher must do, as tests that each cluster manager's test class inherits."""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Protocol

import psutil
import pytest

from paramserver.launch.local_runs import PUBLISHED_NAME
from tests.harness.managers.sandbox import Sandbox, wait_for
from tests.harness.process import ROOT, Running, run
from tests.harness.searches import read_lines

COMMON = ("--json", "--device", "numpy", "--set", "train.microbatches=2")
DIGITS = ("digits", "--epochs", "40")
CSV = (
    str(ROOT / "examples/pumps.csv"),
    "--label",
    "state",
    "--epochs",
    "25",
    "--set",
    "early_stopping.patience=25",
)
ENDLESS = ("digits", "--epochs", "100000")
START_TIMEOUT = 240.0
CLEANUP_TIMEOUT = 120.0


class Manager(Protocol):
    """A running cluster manager with room for two peers of one core, also after it lost one node.

    Attributes:
        sandbox: Where it runs.
        options: The options of ``paramserver train`` that select it.
        environment: The variables that the submitter needs.
    """

    sandbox: Sandbox
    options: Sequence[str]
    environment: Mapping[str, str]

    def kill_node(self, peer: psutil.Process) -> None:
        """Kill the node, executor or task that runs a peer, without warning."""

    def leftovers(self) -> list[str]:
        """Describe the jobs, actors or processes that the cluster manager still has for any run."""


@cache
def local_checksum(recipe: tuple[str, ...]) -> str:
    """Return the SHA-256 of the model that one local peer trains."""
    with tempfile.TemporaryDirectory() as name:
        options = (*recipe, *COMMON, "--peers", "1", "--output", "out")
        done = run("paramserver", "train", *options, cwd=Path(name), seconds=START_TIMEOUT)
        assert done.returncode == 0, done.stderr
        return checksum(Path(name) / "out")


def checksum(output: Path) -> str:
    """Return the SHA-256 of a run's model."""
    return hashlib.sha256((output / "model.safetensors").read_bytes()).hexdigest()


@contextlib.contextmanager
def submit(manager: Manager, directory: Path, *options: str) -> Iterator[Running]:
    """Run ``paramserver train`` on a cluster manager; afterwards, assert that nothing of it remains."""
    arguments = ("train", *COMMON, *manager.options, "--output", "out", *options)
    prefix = manager.sandbox.prefix
    with Running(
        "paramserver", *arguments, cwd=directory, prefix=prefix, **manager.environment
    ) as running:
        try:
            yield running
        finally:
            with contextlib.suppress(psutil.Error, IndexError):
                driver(running).kill()

    def remaining() -> list[str]:
        return [*manager.sandbox.peers(), *manager.leftovers()]

    wait_for(lambda: not remaining(), remaining, CLEANUP_TIMEOUT)


def driver(running: Running) -> psutil.Process:
    """Return the process of a command that runs in a sandbox."""
    return psutil.Process(running.process.pid).children()[0]


def secret_of(process: psutil.Process) -> str:
    """Return the secret of the run that a process drives."""
    for path in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if PUBLISHED_NAME in str(path.readlink()):
                return str(json.loads(path.read_bytes())["secret"])
    raise AssertionError("the driver has not registered its run")


def has_trained(output: str) -> bool:
    """Return True if a driver has reported an epoch. It skips lines of fast ones, even the first."""
    return re.search(r"\bepoch \d+/\d+  ", output) is not None


def wait_for_training(running: Running) -> None:
    """Wait until an epoch has ended."""
    running.wait_until(lambda: has_trained(running.stderr), START_TIMEOUT)


def has_recorded_an_epoch(output: Path) -> bool:
    """Return True if a run's events have an epoch, which they may have before its terminal does."""
    return any(event["kind"] == "epoch" for event in read_lines(output / "events.jsonl"))


@pytest.mark.integration
@pytest.mark.timeout(600)
class LauncherContract:
    """Subclasses provide the fixture ``manager``."""

    @pytest.mark.parametrize(
        ("recipe", "kill"),
        [
            pytest.param(CSV, True, id="csv-kill"),
            pytest.param(DIGITS, True, id="digits-kill", marks=pytest.mark.long),
            pytest.param(CSV, False, id="csv", marks=pytest.mark.long),
            pytest.param(DIGITS, False, id="digits", marks=pytest.mark.long),
        ],
    )
    def test_model_is_bit_identical_to_a_local_run(
        self, manager: Manager, tmp_path: Path, recipe: tuple[str, ...], kill: bool
    ) -> None:
        with submit(manager, tmp_path, *recipe) as running:
            if kill:
                running.wait_until(lambda: has_recorded_an_epoch(tmp_path / "out"), START_TIMEOUT)
                manager.kill_node(manager.sandbox.peers()["peer-1"])
            code, result = running.finish(START_TIMEOUT)
            assert (code, result["status"]) == (0, "done"), running.stderr
        assert checksum(tmp_path / "out") == local_checksum(recipe)
        events = (tmp_path / "out/events.jsonl").read_text().splitlines()
        lost = [e for e in map(json.loads, events) if e["kind"] in ("left", "evicted")]
        assert not kill or lost, "the run ended before the kill"
        assert "listening on" in (tmp_path / "out/peer-0.log").read_text()

    def test_preempted_peer_is_replaced_and_a_killed_driver_leaves_nothing(
        self, manager: Manager, tmp_path: Path
    ) -> None:
        with submit(manager, tmp_path, *ENDLESS) as running:
            wait_for_training(running)
            first = manager.sandbox.peers()["peer-1"]
            first.terminate()
            running.wait_until(
                lambda: manager.sandbox.peers().get("peer-1", first) != first, START_TIMEOUT
            )
            secret = secret_of(driver(running))
            for process, words in manager.sandbox.processes().items():
                with contextlib.suppress(psutil.Error):
                    assert secret not in " ".join([*words, *process.environ().values()])
            driver(running).kill()
        for file in tmp_path.rglob("*"):
            assert not file.is_file() or secret.encode() not in file.read_bytes(), file

    @pytest.mark.long
    def test_interrupt_saves_the_run_and_leaves_nothing(
        self, manager: Manager, tmp_path: Path
    ) -> None:
        with submit(manager, tmp_path, *ENDLESS) as running:
            wait_for_training(running)
            driver(running).send_signal(signal.SIGINT)
            _, result = running.finish()
        assert result["status"] == "stopped", running.stderr
        assert f"--on {manager.options[1]}" in result["resume"]

    @pytest.mark.long
    def test_remote_error_reaches_the_terminal(self, manager: Manager, tmp_path: Path) -> None:
        with submit(manager, tmp_path, *ENDLESS, "--device", "no such card") as running:
            code, result = running.finish(START_TIMEOUT)
        assert (code, result["status"]) == (3, "failed"), running.stderr
        assert "no such card" in running.stderr.splitlines()[-1]
        assert "Traceback" not in running.stderr

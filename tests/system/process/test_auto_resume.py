"""``--resume auto``: one command line starts a run, resumes it, and finds it finished."""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from nodes.run.driver.resume import latest
from paramserver.errors import BadCheckpoint
from tests.harness.command import error_line, run_in_process
from tests.harness.numpy_scripts.runs import assert_trained, copy_script, events, passed, start
from tests.harness.process import (
    ROOT,
    THROTTLED_ENV,
    Hold,
    Running,
    run,
    signal_all,
    wait_for_exit,
)
from tests.harness.standalone import NUMPY

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(400)]

AUTO = ("--output", "out", "--resume", "auto")
DIGITS = ("train", "digits", "--epochs=6", "--peers=1", "--set=checkpoint.every=3600")


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def files(home: Path) -> dict[Path, tuple[int, str]]:
    """Return the modification time and the SHA-256 of each file of the run."""
    paths = (path for path in (home / "out").rglob("*") if path.is_file())
    return {path: (path.stat().st_mtime_ns, sha256(path)) for path in paths}


def train(home: Path, *arguments: str, says: str = "") -> dict[str, Any]:
    """Run a command to its successful end, and return its result."""
    done = run("paramserver", *arguments, "--json", cwd=home, **NUMPY)
    assert done.returncode == 0, done.stderr
    assert says in done.stderr
    return dict(json.loads(done.stdout))


def check_finished(home: Path, result: dict[str, Any], *arguments: str) -> None:
    """Check that a command prints ``result`` again, and leaves the run as it is."""
    before = files(home)
    done = run_in_process("paramserver", arguments[0], "--json", *arguments[1:], cwd=home)
    assert done.returncode == 0, done.stderr
    assert "has already finished" in done.stderr
    assert json.loads(done.stdout) | {"total_seconds": 0} == result | {"total_seconds": 0}
    assert files(home) == before


def refusal(home: Path, *arguments: str) -> str:
    """Check that a command exits with 2 and leaves the run as it is; return what it says."""
    before = files(home)
    done = run_in_process("paramserver", *arguments, cwd=home)
    assert done.returncode == 2, done.stderr
    assert files(home) == before
    return done.stderr


def test_the_same_command_ends_as_an_undisturbed_run(tmp_path: Path) -> None:
    job = (*DIGITS, *AUTO)
    hold = Hold(tmp_path, gradients=60)
    for number in (signal.SIGKILL, signal.SIGTERM):  # the first leaves no checkpoint
        with Running("paramserver", *job, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
            running.wait_until(lambda: "  step " in running.stderr)
            pids = [running.process.pid, *running.children().values()]
            signal_all(pids, number)
            if number == signal.SIGTERM:
                running.wait_until(lambda: "stopping gracefully" in running.stderr)
                hold.release()
            assert not wait_for_exit(pids, 60.0)
            assert "starting a new run" in running.stderr
    assert 0 < latest(tmp_path / "out").step < 6 * 45
    result = train(tmp_path, *job, says="resuming from")
    train(tmp_path, *DIGITS, "--output", "alone")
    assert sha256(tmp_path / "out/model.safetensors") == sha256(
        tmp_path / "alone/model.safetensors"
    )
    check_finished(tmp_path, result, *job, "--peers=2")

    said = refusal(tmp_path, *job, "--seed=7", "--optimizer=adam")
    assert "seed: cannot change" in said
    assert "train.optimizer: cannot change" in said
    assert "is not a script's" in refusal(tmp_path, "run", *AUTO, "fit.py")

    longer = train(tmp_path, *job, "--epochs=7", says="train.epochs = 7 (was 6)")
    assert (longer["run"], longer["epochs"]) == (result["run"], 7)

    with contextlib.suppress(BadCheckpoint):
        for _ in range(10):
            for path in latest(tmp_path / "out").directory.rglob("*"):
                if path.is_file():
                    path.write_bytes(b"damaged")
    (tmp_path / "out/model.safetensors").unlink()
    assert "starting a new run" not in refusal(tmp_path, *job)


def test_a_run_that_stopped_early_is_finished_and_other_data_is_refused(tmp_path: Path) -> None:
    data = Path(shutil.copy(ROOT / "examples/pumps.csv", tmp_path))
    strict = ("--set=early_stopping.patience=1", "--set=early_stopping.min_delta=10")
    job = ("train", data.name, "--label=state", "--peers=1", *strict, *AUTO)
    result = train(tmp_path, *job, says="starting a new run")
    assert "early stopping" in result["stopped_because"]
    check_finished(tmp_path, result, *job)
    header, *rows = data.read_text().splitlines()
    data.write_text("\n".join([header, *reversed(rows)]) + "\n")
    assert f"{data.name} has changed" in refusal(tmp_path, *job)


def test_the_same_command_resumes_a_script(tmp_path: Path) -> None:
    home = copy_script(tmp_path)
    job = ("--peers=1", *AUTO, "code/fit.py", "--epochs=40")
    (home / "slow").touch()
    with start(home, *job) as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        running.signal(signal.SIGTERM)
        assert running.finish()[1]["status"] == "stopped"
    (home / "slow").unlink()
    assert "script: " in refusal(home, "run", *job[:-1], "--epochs=41")
    assert "seed: cannot change" in refusal(home, "run", "--set=seed=1", *job)
    with start(home, *job) as running:
        code, result = running.finish()
    assert code == 0, running.stderr
    assert "resuming from" in running.stderr
    assert_trained(home)
    check_finished(home, result, "run", *job)
    assert len(passed(home)) == 1
    with (home / "code/fit.py").open("a") as script:
        script.write("print()\n")
    assert "was edited" in refusal(home, "run", *job)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("digits", "--output", "mount/out"), 3, "mount: no such directory"),
        (("digits",), 2, "needs --output"),
        (("--output", "out"), 2, "needs a RECIPE"),
        (("digits", "--detach"), 2, "--detach"),
    ],
)
def test_a_command_that_cannot_find_its_run_again_creates_nothing(
    tmp_path: Path, arguments: tuple[str, ...], code: int, text: str
) -> None:
    done = run_in_process("paramserver", "train", "--resume", "auto", *arguments, cwd=tmp_path)
    assert text in error_line(done, code)
    assert not any(tmp_path.iterdir())

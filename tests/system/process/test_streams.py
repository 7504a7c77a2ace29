"""With closed or full standard streams, a run continues or fails with a one-line error."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import environment

pytestmark = pytest.mark.usefixtures("no_orphans")

TRAIN = f"{sys.executable} -m paramserver train iris --peers 1 --device numpy"


def shell(command: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run a shell command."""
    return subprocess.run(
        ["bash", "-c", command],
        cwd=cwd,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    "closed",
    [
        pytest.param("<&-", marks=pytest.mark.long),
        pytest.param(">&-", marks=pytest.mark.long),
        pytest.param("2>&-", marks=pytest.mark.long),
        "<&- >&- 2>&-",
    ],
)
def test_run_needs_no_standard_streams(tmp_path: Path, closed: str) -> None:
    done = shell(f"{TRAIN} --epochs 2 --output out {closed}", tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "out" / "model.safetensors").exists()


def test_broken_progress_pipe_does_not_stop_the_run(tmp_path: Path) -> None:
    line = f"{TRAIN} --epochs 5 --output out 2>&1 >result | head -n 1"
    done = shell(f"set -o pipefail; unset PYTHONUNBUFFERED; {line}", tmp_path)
    assert done.returncode == 0, done.stderr
    assert "done after 5 epochs" in (tmp_path / "result").read_text()


def test_unwritable_stdout_is_a_one_line_error(tmp_path: Path) -> None:
    done = shell(f"{TRAIN} --epochs 2 --json --output out >/dev/full", tmp_path)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    assert "No space left on device" in done.stderr
    assert (tmp_path / "out" / "result.json").exists()

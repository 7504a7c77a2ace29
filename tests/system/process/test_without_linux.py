"""A run needs nothing that macOS lacks. `test_torch_runs` shows the same for a PyTorch script."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import WITHOUT_LINUX, Hold, Running, environment, run, uses_memfd

TRAIN = ("train", "digits", "--json", "--epochs=2", "--device=numpy", "--set=train.microbatches=4")
LINUX_ONLY = """
import ctypes, os, socket
for use in (
    lambda: os.sched_getaffinity(0),
    lambda: open("/proc/self/stat"),
    lambda: os.listdir("/sys"),
    lambda: socket.socket(socket.AF_UNIX).bind(f"\\0test-{os.getpid()}"),
    lambda: ctypes.CDLL(None).prctl,
):
    try:
        use()
    except Exception:
        print("hidden")
"""


@pytest.mark.parametrize(("env", "hidden"), [({}, 0), (WITHOUT_LINUX, 5)])
def test_the_features_are_hidden(env: dict[str, str], hidden: int) -> None:
    command = [sys.executable, "-c", LINUX_ONLY]
    assert subprocess.check_output(command, env=environment(**env)).count(b"hidden") == hidden


@pytest.mark.usefixtures("no_orphans")
def test_digits_survive_a_kill(tmp_path: Path) -> None:
    alone = run("paramserver", *TRAIN, "--peers=1", "--output=alone", cwd=tmp_path)
    assert alone.returncode == 0, alone.stderr
    hold = Hold(tmp_path, gradients=100)
    options = ("--peers=2", "--output=out")
    with Running(
        "paramserver", *TRAIN, *options, cwd=tmp_path, **WITHOUT_LINUX, **hold.env
    ) as running:
        running.wait_until(lambda: "epoch 1" in running.stderr)
        peers = running.children()
        assert not any(map(uses_memfd, [running.process.pid, peers["peer-0"], peers["peer-1"]]))
        os.kill(peers["peer-1"], signal.SIGKILL)
        running.wait_until(lambda: "peer-1 recovered" in running.stderr)
        hold.release()
        code, result = running.finish()
    assert (code, result["replaced_peers"], result["restarts"]) == (0, 1, 0), running.stderr
    model, expected = (tmp_path / name / "model.safetensors" for name in ("out", "alone"))
    assert model.read_bytes() == expected.read_bytes()

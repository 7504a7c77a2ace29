"""A process that hangs in a device, or with the GIL, ends."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.checkpoint import load_latest
from tests.harness.process import run

HUNG_DEVICE = """
import sys, time

if "worker" in sys.orig_argv:
    from nodes.builtin.learning.compute import ModelCompute

    def gradient(self, weights, epoch, *rest, compute=ModelCompute.gradient, **options):
        time.sleep(1000 if epoch == 5 else 0.02)
        return compute(self, weights, epoch, *rest, **options)

    ModelCompute.gradient = gradient
"""
FORKS_AND_FREEZES = """
import ctypes, os, sys
from nodes.frameworks.worker import stalls

stalls.POLL_INTERVAL = 0.1
limit = 60
stalls.exit_if_frozen(lambda: limit)
for limit in (60, 2):
    if not os.fork():
        sys.exit()
    os.wait()
ctypes.PyDLL(None).sleep(1000)
"""


def test_a_frozen_process_exits_with_its_stack_and_its_children_exit_as_usual() -> None:
    command = [sys.executable, "-c", FORKS_AND_FREEZES]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert f"line {len(FORKS_AND_FREEZES.splitlines())} in <module>" in done.stderr


@pytest.mark.long
def test_a_lone_device_that_hangs_twice_stops_the_run_with_a_checkpoint(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(HUNG_DEVICE)
    command = ["train", "iris", "--peers", "1", "--device", "numpy", "--output", "out", "--json"]
    for setting in ("timeout=3", "progress_timeout=5", "recovery_timeout=16"):
        command += ["--set", f"cluster.{setting}"]
    done = run("paramserver", *command, cwd=tmp_path, seconds=100, PYTHONPATH=str(tmp_path))
    result = json.loads(done.stdout)
    assert (result["status"], result["restarts"]) == ("stopped", 1), done.stderr
    assert "sitecustomize.py:8" in result["stopped_because"]
    assert "cluster.progress_timeout" in result["stopped_because"]
    assert load_latest(tmp_path / "out").step > 0

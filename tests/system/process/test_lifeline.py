"""Children exit with their launcher, even if they are stopped."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.harness.process import ROOT, WITHOUT_LINUX, Running, environment, wait_for_exit

CHILD = """
import os, sys, time
from paramserver.launch.lifeline import die_with_launcher
die_with_launcher(int(sys.argv[1]))
print(os.getpid(), flush=True)
time.sleep(60)
"""
LAUNCHER = f"""
import os, subprocess, sys
read, write = os.pipe()
subprocess.run([sys.executable, "-c", {CHILD!r}, str(read)], pass_fds=[read])
"""


def test_stopped_child_exits_when_launcher_is_killed(tmp_path: Path) -> None:
    (tmp_path / "launcher.py").write_text(LAUNCHER)
    with Running("launcher", cwd=tmp_path, PYTHONPATH=f"{ROOT}:{tmp_path}") as launcher:
        assert launcher.process.stdout is not None
        child = int(launcher.process.stdout.readline())
        os.kill(child, signal.SIGSTOP)
        launcher.signal(signal.SIGKILL)
        launcher.process.wait()
        assert wait_for_exit([child], 30.0) == []


def test_hung_child_exits_without_a_parent_death_signal(tmp_path: Path) -> None:
    (tmp_path / "launcher.py").write_text(LAUNCHER)
    path = f"{WITHOUT_LINUX['PYTHONPATH']}:{tmp_path}"
    with Running("launcher", cwd=tmp_path, PYTHONPATH=path) as launcher:
        assert launcher.process.stdout is not None
        child = int(launcher.process.stdout.readline())
        launcher.signal(signal.SIGKILL)
        launcher.process.wait()
        assert wait_for_exit([child], 30.0) == []


def test_child_does_not_start_after_launcher_exited(tmp_path: Path) -> None:
    read, write = os.pipe()
    os.close(write)
    try:
        done = subprocess.run(
            [sys.executable, "-c", CHILD, str(read)],
            pass_fds=[read],
            env=environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    finally:
        os.close(read)
    assert done.returncode == 1
    assert done.stderr.endswith("TryAgain: the launcher exited\n")

"""Runs the command-line tools as subprocesses."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
POLL_SECONDS = 0.05
THROTTLE_PATH = str(ROOT / "tests/harness/throttled")
"""A PYTHONPATH entry that makes workers sleep after each gradient."""
SLOW_WORKERS = {"PYTHONPATH": os.pathsep.join([THROTTLE_PATH, str(ROOT)])}
"""Environment that throttles a run on any device."""
THROTTLED_ENV = {**SLOW_WORKERS, "PARAMSERVER_DEVICE__SELECT": "numpy"}
"""Environment for a long run that a test only observes; it keeps CPU usage low."""
SEPARATE_HOSTS = {
    "PYTHONPATH": os.pathsep.join([str(ROOT / "tests/harness/separate_hosts"), str(ROOT)])
}
"""Environment in which each peer of a local run counts as a host. It works with a `Hold`."""
WITHOUT_LINUX = {
    "PYTHONPATH": os.pathsep.join([str(ROOT / "tests/harness/without_linux"), str(ROOT)])
}
"""Environment that hides what macOS lacks from a command and its children. It works with a `Hold`."""
WITH_SPARES = {"PARAMSERVER_CLUSTER__MIN_IN_USE": ""}
"""The environment of a run that may set workers aside, as a user's does. Other tests' runs never do."""
CHOSEN_PEERS = {"PARAMSERVER_CLUSTER__MIN_AUTO_PEERS": ""}
"""Environment in which a run chooses its peers as a user's does, instead of taking at least two."""


class Hold:
    """Keeps a throttled run from ending before a test has disturbed it.

    Start the run with `env` as well as `SLOW_WORKERS` or `THROTTLED_ENV`. After ``gradients``
    gradients, each worker slows to a crawl. After `release`, it runs at full speed.
    """

    def __init__(self, directory: Path, gradients: int) -> None:
        self._file = directory / "hold"
        self._file.touch()
        self.env = {"HOLD_FILE": str(self._file), "HOLD_AFTER": str(gradients)}

    def release(self) -> None:
        """Let the run finish."""
        self._file.unlink()


def environment(**changes: str) -> dict[str, str]:
    """Return this process's environment with the checkout importable."""
    return {**os.environ, "PYTHONPATH": str(ROOT), **changes}


def run(
    module: str, *arguments: str, cwd: Path, seconds: float = 110.0, **env: str
) -> subprocess.CompletedProcess[str]:
    """Run ``python -m module arguments`` to completion."""
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        cwd=cwd,
        env=environment(**env),
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )


def _reset_signals() -> None:
    """Stop ignoring SIGHUP, as under nohup, and SIGINT, as in a shell script's background job."""
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)


class Running:
    """A command running in the background. Use as a context manager."""

    def __init__(
        self,
        module: str,
        *arguments: str,
        cwd: Path,
        prefix: Sequence[str] = (),
        python: str = sys.executable,
        **env: str,
    ) -> None:
        self._errors = cwd / f"stderr-{time.monotonic_ns()}.txt"
        with self._errors.open("wb") as errors:
            self.process = subprocess.Popen(
                [*prefix, python, "-m", module, *arguments],
                cwd=cwd,
                env=environment(**env),
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
                preexec_fn=_reset_signals,
            )

    def __enter__(self) -> Running:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        if self.process.stdout is not None:
            self.process.stdout.close()

    @property
    def stderr(self) -> str:
        """What the command has printed to stderr so far."""
        return self._errors.read_text(errors="replace")

    def children(self) -> dict[str, int]:
        """Return the PIDs of the peers that this command started, by name."""
        return peers_of(self.process.pid)

    def wait_until(self, condition: Callable[[], bool], seconds: float = 60.0) -> None:
        """Wait until ``condition()`` is true; fail if the command exits first or time runs out."""
        end = time.monotonic() + seconds
        while not condition():
            is_running = bool(wait_for_exit([self.process.pid], POLL_SECONDS))
            assert is_running or condition(), f"the command exited early: {self.stderr}"
            assert time.monotonic() < end, f"timed out after {seconds} s: {self.stderr}"

    def finish(self, seconds: float = 120.0) -> tuple[int, dict[str, Any]]:
        """Wait for the command to exit; return its exit code and JSON result."""
        out, _ = self.process.communicate(timeout=seconds)
        assert out.count(b"\n") == 1, (out, self.stderr)
        return self.process.returncode, json.loads(out)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the command, but not to its children."""
        self.process.send_signal(number)


def children_of(pid: int) -> dict[int, list[str]]:
    """Return the command line of each child of a process, by PID, except of those that just exit."""
    children = []
    for listed in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += listed.read_text().split()
    found = {}
    for child in children:
        with contextlib.suppress(OSError):
            words = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
            found[int(child)] = [os.fsdecode(word) for word in words]
    return found


def peers_of(pid: int) -> dict[str, int]:
    """Return the peers that a process started, by name."""
    return {
        words[words.index("--name") + 1]: child
        for child, words in children_of(pid).items()
        if "--name" in words
    }


def uses_memfd(pid: int) -> bool:
    """Return True if a process has a memfd open, as peers do unless they run `WITHOUT_LINUX`."""
    targets = map(os.path.realpath, Path(f"/proc/{pid}/fd").iterdir())
    return any(target.startswith("/memfd:") for target in targets)


def signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    """Signal the processes that still exist; peers die with their launcher."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def wait_for_exit(pids: list[int], seconds: float) -> list[int]:
    """Wait up to ``seconds`` for processes to exit; return the PIDs that are still running."""
    end = time.monotonic() + seconds
    # This polls because conda-forge's Python has no os.pidfd_open.
    while (pids := list(filter(_is_running, pids))) and time.monotonic() < end:
        time.sleep(POLL_SECONDS)
    return pids


def _is_running(pid: int) -> bool:
    """Return True until the last thread of a process has exited, without reaping the process."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    return b"\nState:\tZ" not in status or b"\nThreads:\t1\n" not in status

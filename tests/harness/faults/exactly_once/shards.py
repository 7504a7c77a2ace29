"""Shard processes that can be killed, frozen and restarted."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.harness.faults.exactly_once import fail_points

ROOT = Path(__file__).resolve().parents[4]


class ShardProcesses:
    """A context manager for shard processes that share ``options`` and log to ``directory``.

    ``overrides`` maps shard names to extra settings of the ``cluster`` section.
    """

    def __init__(
        self, directory: Path, options: Sequence[str], overrides: Mapping[str, Mapping[str, object]]
    ) -> None:
        self._directory = directory
        self._options = options
        self._overrides = overrides
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __repr__(self) -> str:
        return f"<ShardProcesses {', '.join(self._processes)}>"

    def __enter__(self) -> ShardProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        for name in self._processes:
            self.kill(name)

    @property
    def names(self) -> frozenset[str]:
        """The shards that were started."""
        return frozenset(self._processes)

    def start(self, name: str) -> None:
        """Start a shard, or restart it under the same name."""
        command = [sys.executable, "-m", fail_points.__name__, "start", "--name", name]
        command += self._options
        place = self._overrides.get(name, {})
        command += [f"--set=cluster.{key}={value}" for key, value in place.items()]
        paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
        with (self._directory / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                cwd=self._directory,
                env={**os.environ, "PYTHONPATH": paths, "TMPDIR": str(self._directory)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, name: str) -> None:
        """Send a shard SIGKILL, and wait until it has ended."""
        process = self._processes[name]
        process.kill()
        process.wait()

    async def crash_at(self, name: str, point: str, within: float) -> bool:
        """Arm a fail point; return True if the shard crashes within ``within`` seconds."""
        process = self._processes[name]
        process.send_signal(fail_points.signal_of(point))
        deadline = time.monotonic() + within
        while process.poll() is None:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.001)
        return True

    def freeze(self, name: str) -> None:
        """Send a shard SIGSTOP."""
        self._processes[name].send_signal(signal.SIGSTOP)

    def thaw(self, name: str) -> None:
        """Send a shard SIGCONT."""
        self._processes[name].send_signal(signal.SIGCONT)

    def ended(self) -> list[str]:
        """Describe each shard that has exited, with the last line of its log."""
        return [
            f"{name} exited ({process.returncode}): {self._last_log_line(name)}"
            for name, process in self._processes.items()
            if process.poll() is not None
        ]

    def _last_log_line(self, name: str) -> str:
        lines = (self._directory / f"{name}.log").read_text(errors="replace").splitlines()
        return lines[-1] if lines else "empty log"

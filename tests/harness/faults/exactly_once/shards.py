"""Shards that are processes of their own: they are killed, frozen, and started again."""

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
    """Shards with the same ``options``, whose logs are in ``folder``; they end with this context.

    ``places`` has values of the section ``cluster`` for some of them.
    """

    def __init__(
        self, folder: Path, options: Sequence[str], places: Mapping[str, Mapping[str, object]]
    ) -> None:
        self._folder = folder
        self._options = options
        self._places = places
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
        """Start a shard, or one that was killed again under its old name."""
        command = [sys.executable, "-m", fail_points.__name__, "start", "--name", name]
        command += self._options
        place = self._places.get(name, {})
        command += [f"--set=cluster.{key}={value}" for key, value in place.items()]
        paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
        with (self._folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                cwd=self._folder,
                env={**os.environ, "PYTHONPATH": paths, "TMPDIR": str(self._folder)},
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

    async def die(self, name: str, point: str, within: float) -> bool:
        """Have a shard die at a fail point; False if it does not come there in so many seconds."""
        process = self._processes[name]
        process.send_signal(fail_points.signal_of(point))
        give_up = time.monotonic() + within
        while process.poll() is None:
            if time.monotonic() > give_up:
                return False
            await asyncio.sleep(0.001)
        return True

    def freeze(self, name: str) -> None:
        """Stop a shard where it is."""
        self._processes[name].send_signal(signal.SIGSTOP)

    def thaw(self, name: str) -> None:
        """Have a shard go on."""
        self._processes[name].send_signal(signal.SIGCONT)

    def ended(self) -> list[str]:
        """Return the shards that ended by themselves, each with the end of its log."""
        return [
            f"{name} ended ({process.returncode}): {self._said(name)}"
            for name, process in self._processes.items()
            if process.poll() is not None
        ]

    def _said(self, name: str) -> str:
        lines = (self._folder / f"{name}.log").read_text(errors="replace").splitlines()
        return lines[-1] if lines else "no word"

"""The child processes of a launcher: their start, their logs, and their end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from paramserver.base.wording import echo
from paramserver.launch.lifeline import BootstrapInfo

MAX_READ_BYTES = 4000
"""The most bytes of a log that are read at once."""
PROGRESS_PREFIX = "first start: "
"""The prefix of the lines with which a child that gets ready tells a person why that takes long."""
KILL_TIMEOUT = 1.0
"""Seconds that a killed process has to end; it may hang, as if a disk does not answer."""


@dataclass(frozen=True, slots=True)
class Command:
    """What a child runs: ``python -m module arguments``, on ``cores`` alone if there are any."""

    module: str
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    cores: frozenset[int]


@dataclass(slots=True)
class Child:
    """One child process.

    It ends when the pipe ``lifeline`` is closed. Its part of ``log`` begins at the byte ``log_offset``.
    """

    name: str
    command: Command
    process: subprocess.Popen[bytes]
    lifeline: int
    log: Path
    log_offset: int
    read_offset: int = 0

    def __repr__(self) -> str:
        return f"<Child {self.name}, pid {self.process.pid}, exit {self.process.poll()}>"

    @property
    def ended(self) -> bool:
        """True if the process has ended."""
        return self.process.poll() is not None

    @property
    def exit_description(self) -> str:
        """The end of a process that has ended, as a sentence about the child goes on."""
        code = self.process.returncode
        return f"was killed by signal {-code}" if code < 0 else f"ended ({code})"

    def read_progress(self) -> list[str]:
        """Return the new lines that the child wrote for a person; see `report_startup_progress`."""
        with contextlib.suppress(OSError), self.log.open("rb") as file:
            file.seek(max(self.read_offset, self.log_offset))
            text, newline, rest = file.read(MAX_READ_BYTES).rpartition(b"\n")
            if newline or len(rest) >= MAX_READ_BYTES:  # a line that long is skipped
                self.read_offset = file.tell() - (len(rest) if newline else 0)
            lines = text.decode(errors="replace").splitlines()
            return [
                line.removeprefix(PROGRESS_PREFIX)
                for line in lines
                if line.startswith(PROGRESS_PREFIX)
            ]
        return []

    def tail(self) -> str:
        """Return the end of the child's part of its log."""
        with contextlib.suppress(OSError), self.log.open("rb") as file:
            file.seek(max(self.log.stat().st_size - MAX_READ_BYTES, self.log_offset))
            return file.read().decode(errors="replace").strip()
        return ""


def report_startup_progress(text: str) -> None:
    """Tell a person why this child takes long to get ready; its launcher passes the text on."""
    echo(f"{PROGRESS_PREFIX}{text}")


def partition_cores(count: int) -> list[set[int]]:
    """Divide the cores that this process may use among ``count`` processes.

    If there are fewer cores than processes, none gets cores of its own.
    """
    cores = sorted(os.sched_getaffinity(0))
    total = len(cores)
    if total < count:
        return [set()] * count
    return [set(cores[total * i // count : total * (i + 1) // count]) for i in range(count)]


def safe_path() -> list[str]:
    """Return the option that makes a child import from the same folders as this process.

    ``python -m`` searches the current folder first. A file ``nodes.py`` or ``random.py`` of the user
    there would break the child.
    """
    with contextlib.suppress(FileNotFoundError):
        if not {"", os.getcwd()} & set(sys.path):
            return ["-P"]
    return []


class Children:
    """The children of one launcher. As a context manager it ends them all when the context ends.

    A child waits for the handover on its lifeline, which closes when this process ends. `start` and
    `kill` need no event loop, so that children get ready while the launcher reads its input.
    """

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self.all: list[Child] = []
        self.created_logs: list[Path] = []
        """The logs that did not exist before."""
        self._bootstrap: BootstrapInfo | None = None

    def __repr__(self) -> str:
        return f"<Children {self.all}>"

    async def __aenter__(self) -> Children:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.end(grace=3.0)

    def start(
        self,
        name: str,
        module: str,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        cores: Collection[int] = (),
    ) -> None:
        """Start ``python -m module arguments`` as a child with a lifeline and a log of its own.

        It stays on ``cores``, if there are any: a child that computes keeps no other from answering.
        """
        command = Command(module, tuple(arguments), dict(environment), frozenset(cores))
        self.all.append(self._launch(name, command))

    def restart_child(self, child: Child) -> None:
        """Start a child that has ended once more: the same name, command, cores and log.

        Raises:
            OSError: the system has no memory or no process left for it.
        """
        fresh = self._launch(child.name, child.command)
        _close_lifeline(child)
        self.all[self.all.index(child)] = fresh
        if self._bootstrap is not None:
            _send(fresh, self._bootstrap)

    def _launch(self, name: str, command: Command) -> Child:
        read, write = os.pipe()
        path = self._logs / f"{name}.log"
        if not path.exists():
            self.created_logs.append(path)
        try:
            with path.open("ab") as log:
                log_offset = log.tell()
                process = subprocess.Popen(
                    [
                        sys.executable,
                        *safe_path(),
                        *("-m", command.module, *command.arguments),
                        *("--lifeline", str(read)),
                    ],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(read,),
                    start_new_session=True,
                    env={**os.environ, **command.environment},
                )
                if command.cores:
                    with contextlib.suppress(OSError):  # the system forbids it, or it has ended
                        os.sched_setaffinity(process.pid, command.cores)
        except BaseException:
            os.close(write)
            raise
        finally:
            os.close(read)
        return Child(name, command, process, write, path, log_offset)

    def send_bootstrap_info(self, bootstrap: BootstrapInfo) -> None:
        """Send all children, and those that are started again, the address to join and the secret."""
        self._bootstrap = bootstrap
        for child in self.all:
            _send(child, bootstrap)

    async def end(self, grace: float) -> None:
        """End all children: close their lifelines, wait ``grace`` seconds, then kill."""
        for child in self.all:
            _close_lifeline(child)
        end = time.monotonic() + grace
        try:
            for child in self.all:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    await asyncio.to_thread(child.process.wait, max(end - time.monotonic(), 0.0))
        finally:
            self.kill()

    def kill(self) -> None:
        """Kill all children that have not ended."""
        for child in self.all:
            _close_lifeline(child)
        alive = [child for child in self.all if not child.ended]
        for child in alive:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.process.pid, signal.SIGKILL)
        end = time.monotonic() + KILL_TIMEOUT
        for child in alive:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.process.wait(max(end - time.monotonic(), 0.0))


def _send(child: Child, bootstrap: BootstrapInfo) -> None:
    with contextlib.suppress(BrokenPipeError):  # the child has ended, and its exit code says why
        os.write(child.lifeline, bootstrap.encode())


def _close_lifeline(child: Child) -> None:
    if child.lifeline >= 0:
        os.close(child.lifeline)
        child.lifeline = -1

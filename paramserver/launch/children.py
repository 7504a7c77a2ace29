"""Starts, logs and stops a launcher's child processes."""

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
"""Maximum bytes read from a child's log at a time."""
PROGRESS_PREFIX = "first start: "
"""Marks the log lines in which a child explains a slow startup to the user."""
POLL_INTERVAL = 0.1
"""Seconds between checks of the children."""
KILL_TIMEOUT = 1.0
"""Seconds to wait for a killed process, which may be stuck in uninterruptible I/O."""


@dataclass(frozen=True, slots=True)
class Command:
    """A child's command, ``python -m module arguments``, pinned to ``cores`` unless that is empty."""

    module: str
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    cores: frozenset[int]


@dataclass(slots=True)
class Child:
    """A child process.

    Attributes:
        lifeline: Write end of the pipe whose closing makes the child exit; -1 once closed.
        log: File that receives stdout and stderr; restarts append to it.
        log_offset: Byte offset at which this process's output starts.
        read_offset: Byte offset up to which `read_progress` has read.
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
        """True if the process has exited."""
        return self.process.poll() is not None

    @property
    def exit_description(self) -> str:
        """How the process exited, as a phrase to follow its name: "exited with code 1"."""
        return describe_exit(self.process.returncode)

    def read_progress(self) -> list[str]:
        """Return the `report_startup_progress` messages logged since the last call."""
        with contextlib.suppress(OSError), self.log.open("rb") as file:
            file.seek(max(self.read_offset, self.log_offset))
            text, newline, rest = file.read(MAX_READ_BYTES).rpartition(b"\n")
            if newline or len(rest) >= MAX_READ_BYTES:  # skip an overlong line
                self.read_offset = file.tell() - (len(rest) if newline else 0)
            lines = text.decode(errors="replace").splitlines()
            return [
                line.removeprefix(PROGRESS_PREFIX)
                for line in lines
                if line.startswith(PROGRESS_PREFIX)
            ]
        return []

    def tail(self) -> str:
        """Return the end of this process's log output."""
        with contextlib.suppress(OSError), self.log.open("rb") as file:
            file.seek(max(self.log.stat().st_size - MAX_READ_BYTES, self.log_offset))
            return file.read().decode(errors="replace").strip()
        return ""


def describe_exit(code: int) -> str:
    """Describe a process's return code, as a phrase to follow its name."""
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


def report_startup_progress(text: str) -> None:
    """Explain a slow startup from within a child; the launcher shows the text to the user."""
    echo(f"{PROGRESS_PREFIX}{text}")


def partition_cores(count: int) -> list[set[int]]:
    """Split this process's CPU affinity into ``count`` disjoint sets of cores.

    With fewer cores than ``count``, all sets are empty, which means no pinning.
    """
    cores = sorted(os.sched_getaffinity(0))
    total = len(cores)
    if total < count:
        return [set()] * count
    return [set(cores[total * i // count : total * (i + 1) // count]) for i in range(count)]


def safe_path() -> list[str]:
    """Return the interpreter options that give a child the same import path as this process.

    ``python -m`` searches the current directory first, where a user's ``nodes.py`` or ``random.py``
    would break the child.
    """
    with contextlib.suppress(FileNotFoundError):
        if not {"", os.getcwd()} & set(sys.path):
            return ["-P"]
    return []


class Children:
    """A launcher's child processes. As an async context manager, stops them all on exit.

    Each child waits for `BootstrapInfo` on its lifeline, which closes when this process exits.
    `start`
    and `kill` need no event loop, so children can start up while the launcher loads its data.

    Args:
        logs: Directory for the children's log files.
    """

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self.all: list[Child] = []
        self.created_logs: list[Path] = []
        """Log files that this launcher created."""
        self._bootstrap: BootstrapInfo | None = None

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
        """Start ``python -m module arguments`` with its own lifeline and log file.

        Args:
            name: The child's name; its log is ``<name>.log``.
            module: Module to run.
            arguments: Command line arguments; ``--lifeline FD`` is appended.
            environment: Variables added to this process's environment.
            cores: Cores to pin the child to, so that a busy child cannot starve the others.
        """
        command = Command(module, tuple(arguments), dict(environment), frozenset(cores))
        self.all.append(self._launch(name, command))

    def restart_child(self, child: Child) -> None:
        """Restart an exited child with the same name, command, cores and log.

        Raises:
            OSError: The process could not be created, e.g. for lack of memory.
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
                    with contextlib.suppress(OSError):  # not permitted, or already exited
                        os.sched_setaffinity(process.pid, command.cores)
        except BaseException:
            os.close(write)
            raise
        finally:
            os.close(read)
        return Child(name, command, process, write, path, log_offset)

    def send_bootstrap_info(self, bootstrap: BootstrapInfo) -> None:
        """Send the join address and secret to all children, including those restarted later."""
        self._bootstrap = bootstrap
        for child in self.all:
            _send(child, bootstrap)

    async def end(self, grace: float) -> None:
        """Stop all children: close their lifelines, wait ``grace`` seconds, then kill them."""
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
        """Kill all children that are still running."""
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
    with contextlib.suppress(BrokenPipeError):  # the child exited; its exit code says why
        os.write(child.lifeline, bootstrap.encode())


def _close_lifeline(child: Child) -> None:
    if child.lifeline >= 0:
        os.close(child.lifeline)
        child.lifeline = -1

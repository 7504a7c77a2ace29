"""Starts the commands that a benchmark measures from outside, and waits for what they do.

Every training run, ours or a baseline's, is a `Command`. It writes an event log while it trains, and a
suite either polls that log with `Command.until`, or waits for `Command.result`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from paramserver.errors import NotReady
from paramserver.training.events import EVENTS_FILE
from scripts.benchmarks.harness.pinning import pinned_command

Event = dict[str, Any]
"""One line of a run's event log."""

OUTPUT = "{output}"
"""In a command's arguments, this text stands for its `Command.output`."""
RUN_TIMEOUT = 1800.0
STOP_TIMEOUT = 10.0
POLL_INTERVAL = 0.1


@dataclass(frozen=True)
class Command:
    """A running process.

    Attributes:
        name: Its name in error messages.
        process: The process, whose stdout is a pipe.
        output: A directory for its event log, which the process creates.
        log: The file that receives its stderr.
    """

    name: str
    process: asyncio.subprocess.Process
    output: Path
    log: Path
    _events: list[Event] = field(default_factory=list, init=False)

    @property
    def events(self) -> list[Event]:
        """The events that the process has logged so far."""
        with contextlib.suppress(FileNotFoundError):
            *lines, _unfinished = (self.output / EVENTS_FILE).read_text().split("\n")
            # Only new lines are parsed, because polling takes CPU time from the measured process.
            self._events.extend(map(json.loads, lines[len(self._events) :]))
        return list(self._events)

    def family(self) -> list[psutil.Process]:
        """Return the process and all of its descendants."""
        with contextlib.suppress(psutil.Error):
            root = psutil.Process(self.process.pid)
            return [root, *root.children(recursive=True)]
        return []

    async def until[T](self, condition: Callable[[], T | None], what: str) -> T:
        """Poll ``condition`` until it returns a true value, and return that.

        Raises:
            NotReady: The process exited or timed out first. ``what`` is the verb for the message.
        """
        deadline = time.monotonic() + RUN_TIMEOUT
        while True:
            has_failed = self.process.returncode is not None or time.monotonic() > deadline
            if value := condition():
                return value
            if has_failed:
                raise self.error(what)
            await asyncio.sleep(POLL_INTERVAL)

    async def until_logged(self, pattern: str) -> re.Match[str]:
        """Wait until stderr matches a regular expression; raises like `until`."""
        return await self.until(lambda: re.search(pattern, self.log.read_text()), "start")

    async def result(self) -> dict[str, Any]:
        """Wait for the process to succeed, and return the JSON object that it printed.

        Raises:
            NotReady: The process failed or timed out.
        """
        with contextlib.suppress(TimeoutError):
            out, _ = await asyncio.wait_for(self.process.communicate(), RUN_TIMEOUT)
            if self.process.returncode == 0:
                return dict(json.loads(out))
        raise self.error("succeed")

    def error(self, what: str) -> NotReady:
        """Return the error for a process that did not do ``what``, with the end of its log."""
        code = self.process.returncode
        cause = f"within {RUN_TIMEOUT:g} s" if code is None else f"(exit code {code})"
        tail = " | ".join(self.log.read_text(errors="replace").splitlines()[-4:])
        return NotReady(f"{self.name} did not {what} {cause}: {tail}")


@contextlib.asynccontextmanager
async def running(
    arguments: Sequence[str],
    cores: tuple[int, ...],
    env: Mapping[str, str] | None = None,
    *,
    prefix: Sequence[str] = (),
    graceful: bool = False,
) -> AsyncIterator[Command]:
    """Run a Python module while the context is open, then kill it and delete its files.

    Args:
        arguments: The module and its arguments.
        cores: The CPU cores of the process and of its children.
        env: Its environment; by default, that of this process.
        prefix: A command that runs Python, such as ``nsenter``.
        graceful: Send SIGTERM first, to a process that has to clean up. Without it, a run skips
            its final evaluation and checkpoint, which no benchmark needs.
    """
    with TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as directory:
        output = Path(directory, "run")
        log = Path(directory, "log")
        words = [word.replace(OUTPUT, str(output)) for word in arguments]
        with log.open("wb") as errors:  # noqa: ASYNC230
            process = await asyncio.create_subprocess_exec(
                *prefix,
                *pinned_command(cores, *words),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
                env=env,
            )
        command = Command(" ".join(words[:2]), process, output, log)
        try:
            yield command
        finally:
            if graceful and process.returncode is None:
                process.terminate()
                await _wait(process)
            if process.returncode is None:
                kill(command.family())
                await _wait(process)


def kill(processes: Iterable[psutil.Process]) -> None:
    """Send SIGKILL to those of ``processes`` that still exist."""
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()


async def _wait(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), STOP_TIMEOUT)

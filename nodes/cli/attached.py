"""Shows a detached run in the terminal as if it were local, and handles the signals meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shlex
import signal
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

from nodes.run import (
    STOPPED_EARLY,
    DetachedRun,
    Download,
    OpenRun,
    OutputReader,
    RunWatcher,
    read_result,
)
from paramserver.base import announce, echo, run_loop
from paramserver.cli import Signals
from paramserver.errors import ParamserverError
from paramserver.monitor import ProgressLines, ProgressMode, open_progress
from paramserver.remote import RunState
from paramserver.training import RUNS, Result

BACKLOG_BYTES = 64 << 10
"""How much of a run's earlier output ``runs attach`` shows."""
STOP_TIMEOUT = 15.0
"""Seconds for which Ctrl-C tries to reach the run."""
_LOGGED_PROBLEM = re.compile(r"[0-9-]{10} [0-9:]{8} (warning|error): ")


def runs_command(verb: str, run: DetachedRun) -> str:
    """Return the command ``paramserver runs VERB`` for a run, in backquotes."""
    which = run.name if run.directory.resolve() == (RUNS / run.name).resolve() else run.directory
    return f"`{shlex.join(['paramserver', 'runs', verb, str(which), *run.options])}`"


class Attached:
    """The terminal of a command that follows a detached run to its end.

    Args:
        result: Receives the run's result. Its status is "detached" if the command leaves earlier.
        mode: How to show the progress.
        print_line: Prints a line of the run, given its stream, or None for a message, and its text.
        has_submitted: True if this command starts the run. SIGINT and SIGTERM then stop the run.

    Attributes:
        signals: The handler of signals.
    """

    def __init__(
        self,
        result: Result,
        mode: ProgressMode,
        print_line: Callable[[str | None, str], None],
        *,
        has_submitted: bool,
    ) -> None:
        self.signals = Signals(self._on_signal, self._on_second_signal)
        self._result = result
        self._print_line = print_line
        self._has_submitted = has_submitted
        self._display = open_progress(mode)
        self._has_bar = mode is ProgressMode.AUTO and not isinstance(self._display, ProgressLines)
        backlog = None if has_submitted else BACKLOG_BYTES
        self._output = OutputReader(self._write, backlog, self._display if self._has_bar else None)
        self._task: asyncio.Task[None] | None = None
        self._run: DetachedRun | None = None
        self._watcher: RunWatcher | None = None

    def follow(self, opening: OpenRun, download: Callable[[DetachedRun], Download]) -> None:
        """Follow a run into the directory that ``download`` opens, and raise its error, if any."""
        with contextlib.ExitStack() as stack:  # which keeps the lock until all threads have ended
            run_loop(self._follow(opening, lambda run: stack.enter_context(download(run))))
        self._result.raise_if_failed()

    def replay(self, state: RunState, directory: Path) -> None:
        """Show the output and the result of a finished run from its download in ``directory``."""
        run_loop(self._output.show_downloaded(directory))
        self._adopt(read_result(state, directory))
        self._result.raise_if_failed()

    async def _follow(self, opening: OpenRun, download: Callable[[DetachedRun], Download]) -> None:
        self._task = asyncio.current_task()
        self.signals.install()
        try:
            async with opening as run:
                self._run = run
                self._watcher = RunWatcher(run, self._output, download(run))
                if not self._has_submitted:
                    announce(f"Ctrl-C only detaches; {runs_command('stop', run)} stops the run")
                with self._display:
                    self.signals.install()  # again, so that its messages appear above the bar
                    await self._watcher.watch()
                    assert self._watcher.result is not None
                    self._display({"kind": "end", "result": self._watcher.result})
        except BrokenPipeError:
            self.signals.received = signal.SIGPIPE
        except asyncio.CancelledError:
            if self.signals.received is None:
                raise
        except ParamserverError as error:
            if self.signals.received is None:
                if self._watcher is not None:
                    self._say_what_remains()
                raise
            echo(str(error))
        if self._watcher is not None and self._watcher.result is not None:
            self._adopt(self._watcher.result)
        elif self._run is None and self._has_submitted:
            self._result.status = "stopped"
            self._result.error = STOPPED_EARLY
            self._say_what_remains()
        else:
            self._result.status = "detached"
            self._say_what_remains()

    def _adopt(self, result: Result) -> None:
        for field in fields(result):
            setattr(self._result, field.name, getattr(result, field.name))

    def _write(self, kind: str | None, text: str) -> None:
        try:
            if kind in ("stdout", "stderr"):
                self._print_line(kind, text)
            elif _LOGGED_PROBLEM.match(text):  # which ``--progress none`` shows too
                self._print_line("stderr", text)
            elif kind is None or not self._has_bar:
                self._print_line(None, text)
        except (OSError, ValueError) as error:
            # Ctrl-C also ends the rest of a pipeline, and must stop the run nevertheless.
            if isinstance(error, BrokenPipeError) and self.signals.received is None:
                raise

    def _on_signal(self, name: str) -> None:
        assert self._task is not None
        if self._watcher is None or name == "SIGHUP" or not self._has_submitted:
            self._task.cancel()
            return
        announce("stopping gracefully; interrupt again to leave without waiting")
        self._watcher.stop(name, STOP_TIMEOUT)
        self._watcher.outages = 0

    def _on_second_signal(self) -> None:
        self._display.close()
        self._say_what_remains()

    def _say_what_remains(self) -> None:
        run = self._run
        if run is None:
            if self._has_submitted:
                name = self._result.run
                echo(f"if run {name} was already handed over, `paramserver runs stop` stops it")
        elif self._watcher is not None and self._watcher.is_stopping:
            echo(f"run {run.name} stops by itself: {runs_command('attach', run)} fetches it")
        else:
            level = "warning: " if self._has_submitted else ""
            echo(
                f"{level}run {run.name} may go on: {runs_command('attach', run)} follows it, and "
                f"{runs_command('stop', run)} stops it"
            )

"""Executes a script in a worker's process, handles its signals, and reports how it ended."""

from __future__ import annotations

import atexit
import contextlib
import importlib.util
import logging
import os
import secrets
import signal
import socket
import sys
import textwrap
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from nodes.errors import DevicesDisagree, FaultyWorker, NotAdmitted
from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.description import ADD_PREPARE
from nodes.frameworks.memory import SAVE_MEMORY, find_memory_error
from nodes.frameworks.messages import MAX_TRACEBACK_CHARS, SETUP, ScriptEnd
from nodes.frameworks.project.lost_saves import MARKERS, SaveMarker
from nodes.frameworks.project.sources import compile_source
from nodes.frameworks.worker.cluster_group import ClusterGroup
from nodes.frameworks.worker.erasures import FILE_EVENTS
from nodes.frameworks.worker.identity import UserCode
from nodes.frameworks.worker.membership import JoinSettings
from nodes.frameworks.worker.output import OwnLineFormatter
from nodes.frameworks.worker.parent import marker_file
from nodes.frameworks.worker.peer import EXIT_TIMEOUT, WorkerPeer, exit_within
from nodes.frameworks.worker.project import WorkerProject
from nodes.frameworks.worker.restart import Restarter
from nodes.frameworks.worker.setup import set_up
from nodes.frameworks.worker.stalls import exit_if_frozen
from nodes.frameworks.worker.torchrun import explain_torchrun
from paramserver.base import TERMINATION_SIGNALS, check_script_directory, echo, user_frames
from paramserver.cli import SignalDebouncer, exit_by_signal
from paramserver.coordination import use_private_jitter
from paramserver.errors import (
    Diverged,
    ModelTooLarge,
    NotReady,
    ParamserverError,
    ScriptFailed,
    UserError,
)
from paramserver.operating_system import die_with_parent

MAX_ERROR_CHARS = 16_000
"""The limit on an error message, which may list several findings with their remedies."""
MAX_QUOTED_CHARS = 160
"""How much of an allocator's message is quoted. It begins with the sizes."""
TRANSFER_LOGGERS = ("nodes.frameworks.member", "nodes.frameworks.worker.states")
"""These warn of transfers that are tried again, and not of anything in the script's result."""


def run_script(
    membership: JoinSettings,
    restarter: Restarter,
    command: ScriptCommand,
    project: WorkerProject,
    create_group: Callable[[WorkerPeer], ClusterGroup],
) -> int:
    """Join a run, execute a script as ``python`` would, and return the exit code.

    ``create_group`` returns the script's group, once the worker has found its driver.

    Raises:
        ParamserverError: The run cannot be joined.
    """
    use_private_jitter()
    worker = WorkerPeer(membership, restarter, project)
    run = worker.start()
    echo(f"{membership.me.name} is starting the script for run {run}")
    group = create_group(worker)
    process = _Process(worker, group, command.target)
    _remove_current_directory()
    try:
        local, file = project.enter(
            command, worker.output.show_status, membership.config.cluster.recovery_timeout
        )
        worker.output.show_status("")
        worker.has_started = True
        if file is None:
            missing = f"{command.target} does not exist on {socket.gethostname()}: install it there"
            return process.fail(ScriptEnd(NotReady.exit_code, missing))
        sys.argv = [str(file) if local.is_module else local.target, *local.arguments]
        sys.path.insert(0, str(Path.cwd() if local.is_module else file.resolve().parent))
        check_script_directory(Path(sys.path[0]))
    except ParamserverError as error:
        return process.fail(ScriptEnd(error.exit_code, _line(str(error))))
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    _record_output(worker, group)
    # Unlike with runpy, the module stays in place for the script's threads and exit handlers.
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    path = os.path.abspath(file)
    main.__file__ = path
    group.code = UserCode(command, Path(path), project.read_source)
    set_up(group)
    worker.watchdog.resume()
    exit_if_frozen(lambda: worker.settings.max_silence(has_joined=group.step != SETUP))
    group.marker = _create_marker(worker)

    def audit(event: str, arguments: tuple[object, ...]) -> None:
        """Pass on the events of files. Python calls this very often, as for each hash of a tensor."""
        if event in FILE_EVENTS:
            if project.copy is None:
                group.erasures.audit(event, arguments)
            if group.marker is not None:
                group.marker.audit(event, arguments)

    sys.addaudithook(audit)
    try:
        if command.is_module:
            _import_package(main, command.target)
        exec(compile_source(project.read_source(Path(path)), path), vars(main))
    except BaseException as error:
        return process.conclude(error)
    return process.conclude(None)


def _create_marker(worker: WorkerPeer) -> SaveMarker | None:
    """Return a marker where the worker's parent or the driver finds it, if there is such a place."""
    if worker.project.copy is not None:
        return SaveMarker(marker_file(worker.project.copy, os.getpid()))
    if worker.files.run_directory is not None:
        return SaveMarker(worker.files.run_directory / MARKERS / f"{secrets.token_hex(8)}.marker")
    return None


class _WarningRecorder(logging.Handler):
    """Passes the first line of each warning about the script on to the run's result."""

    def __init__(self, group: ClusterGroup) -> None:
        super().__init__(logging.WARNING)
        self._group = group

    def emit(self, record: logging.LogRecord) -> None:
        if not record.name.startswith(TRANSFER_LOGGERS):
            self._group.note_warning(_line(record.getMessage().partition("\n")[0]))


def _record_output(worker: WorkerPeer, group: ClusterGroup) -> None:
    """Record what the script prints, and make this package's warnings a part of that output."""
    worker.output.install()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(OwnLineFormatter(worker.output))
    logger = logging.getLogger("nodes.frameworks")
    logger.addHandler(handler)
    logger.addHandler(_WarningRecorder(group))
    logger.propagate = False


def _import_package(main: ModuleType, name: str) -> None:
    """Import the package of the module ``name``, and make ``main`` a part of it, as ``python -m`` does.

    Relative imports need these attributes, and so do the processes that `multiprocessing` spawns.
    """
    spec = importlib.util.find_spec(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = importlib.util.find_spec(f"{name}.__main__")
    if spec is None:
        raise UserError(f"-m {name}: an imported module has the name of its package: rename that")
    main.__spec__ = spec
    main.__package__ = spec.parent
    main.__loader__ = spec.loader


def _remove_current_directory() -> None:
    """Remove the entry that ``python -m`` has put first on ``sys.path``, which is not the script's."""
    # With -P or PYTHONSAFEPATH it puts nothing there, so the first entry is from PYTHONPATH.
    if not sys.flags.safe_path and sys.path[0] in ("", os.getcwd()):
        del sys.path[0]


class _Process:
    """Manages a worker's process while it runs a script: its signal handlers, forks and exit."""

    def __init__(self, worker: WorkerPeer, group: ClusterGroup, script: str) -> None:
        self._worker = worker
        self._script = script
        self._pid = os.getpid()
        self._group = group
        worker.on_join = self._handle_signals
        self._handlers: dict[signal.Signals, Any] = {}
        self._requests = SignalDebouncer()
        self._signal: signal.Signals | None = None
        self._forked_from_main = False
        os.register_at_fork(before=self._before_fork, after_in_child=self._after_fork)
        atexit.register(self._at_exit)  # first, so that it runs after the script's own

    def _handle_signals(self) -> None:
        if threading.current_thread() is threading.main_thread():
            for number in TERMINATION_SIGNALS:
                handler = signal.getsignal(number)
                if handler not in (signal.SIG_IGN, None):
                    self._handlers[number] = handler
                    signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Leave the run at the next boundary on the first signal, and exit at once on the second.

        A script that is busy elsewhere although its run is over has no boundary left to wait for.
        """
        end = self._worker.dismissal
        if end is not None and not self._group.is_exiting and end.exit_code:
            raise self._group.exit()
        if self._requests.is_new(number):
            if self._signal is not None:
                exit_by_signal(self._signal)
            self._signal = signal.Signals(number)
            self._worker.leave(128 + number)

    def _restore_handlers(self) -> None:
        while self._handlers:
            signal.signal(*self._handlers.popitem())

    def _before_fork(self) -> None:
        self._forked_from_main = threading.current_thread() is threading.main_thread()

    def _after_fork(self) -> None:
        """Make a forked child, such as a data loader's process, die when this process dies.

        The child has inherited the peer's sockets, and by keeping them open it would hide this
        process's death from the run. Linux sends the signal when the forking thread ends, not its
        process. The method therefore applies only to forks from the main thread, which lives as long as
        the process.
        """
        self._worker.output.recording = False
        self._restore_handlers()
        if self._forked_from_main and os.getppid() == self._pid:
            die_with_parent()

    def conclude(self, error: BaseException | None) -> int:
        """Handle the end of the script, and return the process's exit code.

        ``error`` is the exception that ended the script, or None if the script returned normally.
        """
        worker = self._worker
        if os.getpid() != self._pid:
            raise error or SystemExit(0)
        self._group.is_exiting = True
        returned = error is None or (isinstance(error, SystemExit) and not error.code)
        if returned and self._group.joined and worker.dismissal is None:
            try:
                self._group.end()
            except BaseException as reason:
                error = reason
        if isinstance(error, KeyboardInterrupt) and self._signal is None:
            self._signal = signal.SIGINT
        if worker.dismissal == ScriptEnd(0):
            with contextlib.suppress(OSError):
                self._group.lock_file.unlink()
            return 0
        if worker.dismissal is None and self._signal is None:
            if error is not None:
                shortage = self._describe_shortage(error)
                if shortage is not None:
                    return self.fail(shortage)
            end = describe_end(error, self._script, joined=self._group.joined)
            end = worker.project.explain(end)
            return self.fail(end, differs=isinstance(error, NotAdmitted))
        worker.end(None)
        if self._signal is not None:
            exit_by_signal(self._signal)
        assert worker.dismissal is not None
        if worker.dismissal.error:
            echo(f"paramserver: {worker.dismissal.error}")
        return worker.dismissal.exit_code

    def _describe_shortage(self, error: BaseException) -> ScriptEnd | None:
        """Return how the script has ended if it has run out of memory, or else None."""
        if not isinstance(error, ModelTooLarge):
            failure = find_memory_error(error)
            if failure is None:
                return None
            memory = self._worker.memory
            if diagnose := memory.move_base or memory.diagnose:
                shortage = diagnose()
                end = ScriptEnd(ModelTooLarge.exit_code, shortage.message)
                return end._replace(cause=ModelTooLarge.__name__, size_limit=shortage.limit)
            quoted = textwrap.shorten(str(failure) or type(failure).__name__, MAX_QUOTED_CHARS)
            error = ModelTooLarge(
                f"out of memory outside a microbatch, so smaller ones would not help ({quoted}): "
                f"{SAVE_MEMORY}; in a validation, lower its batch size"
            ).with_traceback(error.__traceback__)
        end = describe_end(error, self._script, joined=self._group.joined)
        return end._replace(cause=ModelTooLarge.__name__)

    def fail(self, end: ScriptEnd, *, differs: bool = False) -> int:
        """Report a failure to the driver and in this process's own output, and return its exit code.

        A worker that gets another try restarts instead. See `WorkerPeer.end` for ``differs``.
        """
        self._worker.end(end, differs=differs)
        if self._worker.join_status.rejection is not None:
            error = f"this worker was turned away: {end.error}"
            end = ScriptEnd(UserError.exit_code, error, end.traceback)
        echo(f"{end.traceback}paramserver: {end.error}")
        exit_within(EXIT_TIMEOUT, ScriptEnd(end.exit_code))
        return end.exit_code

    def _at_exit(self) -> None:
        """Report success, now that the script's threads and exit handlers have ended too."""
        if os.getpid() == self._pid:
            self._worker.end(ScriptEnd(0))
            if self._worker.dismissal == ScriptEnd(0):  # only this process's own output gets it now
                echo("this worker has finished its part of the run")


def describe_end(error: BaseException | None, script: str, *, joined: bool) -> ScriptEnd:
    """Return the exit code, error message and traceback that describe how a script has failed.

    Args:
        error: The exception that ended it; None if it returned.
        script: Its path.
        joined: True if it has called ``prepare``.
    """
    if error is None:
        return _describe_exit(0, script, joined=joined)
    if isinstance(error, SystemExit):
        return _describe_exit(error.code or 0, script, joined=joined)
    if isinstance(error, FaultyWorker | DevicesDisagree):
        is_faulty = isinstance(error, FaultyWorker)
        return ScriptEnd(
            1, _line(str(error)), cause=ScriptFailed.__name__, is_quarantined=is_faulty
        )
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__") == __name__:
        trace = trace.tb_next
    mistake = str(error) if isinstance(error, UserError) else explain_torchrun(error)
    if mistake is not None:
        frames = user_frames(traceback.extract_tb(trace))
        where = f"{_short(frames[-1].filename)}:{frames[-1].lineno}: " if frames else ""
        source = f" (at `{frames[-1].line}`)" if frames and frames[-1].line else ""
        first, *advice = mistake.split("\n")
        lines = map(_line, [f"{where}{first}{source}", *advice])
        return ScriptEnd(UserError.exit_code, "\n".join(lines)[:MAX_ERROR_CHARS])
    text = "".join(traceback.format_exception(type(error), error, trace))
    summary = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}".rstrip(": ")
    cause = Diverged if isinstance(error, Diverged) else ScriptFailed
    return ScriptEnd(1, _line(summary), _encodable(text)[-MAX_TRACEBACK_CHARS:], cause.__name__)


def _describe_exit(code: int | str, script: str, *, joined: bool) -> ScriptEnd:
    """Describe a script that has returned or called ``sys.exit(code)`` without completing its run."""
    how = f"exited with code {code}" if isinstance(code, int) else f"exited ({code})"
    if joined:
        return ScriptEnd(1, _line(f"{script} {how}"), cause=ScriptFailed.__name__)
    if not code:
        return ScriptEnd(
            UserError.exit_code, _line(f"{script} ended without training: {ADD_PREPARE}")
        )
    message = _line(f"{script} {how} before it joined the run")
    if code == UserError.exit_code:  # as from argparse
        return ScriptEnd(UserError.exit_code, message)
    return ScriptEnd(1, message)


def _short(path: str) -> str:
    with contextlib.suppress(ValueError, OSError):
        return str(Path(path).relative_to(Path.cwd()))
    return path


def _line(text: str) -> str:
    return _encodable(" ".join(text.split()))[:MAX_ERROR_CHARS]


def _encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()

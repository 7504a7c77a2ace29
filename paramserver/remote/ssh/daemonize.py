"""Starts and ends a run's daemon on a host, and deletes its files; see `paramserver.remote.daemon`.

This module runs in the agent, so it imports only the standard library and `operating_system`.

A daemon holds the lock of `LOCK_FILE` for as long as it lives, so a run never has two on one host, even
if two commands log in at once.
Its port is the *size* of that file, and its process ID the size of `PID_FILE`, because a sparse file
grows even on a full disk.

Any later release must be able to end a run. The names of these files and folders, `RUN_VARIABLE`, and
the meaning of SIGINT must therefore never change.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Literal

from paramserver.operating_system import find_marked, kill_marked

LOCK_FILE = "daemon.lock"
LOGINS_FILE = "logins.lock"
LOG_FILE = "daemon.log"
PID_FILE = "daemon.pid"
CACHED_FOLDER = "cached"
"""Has a symbolic link to each entry of the host's cache that holds data of the run."""
RUN_VARIABLE = "_PARAMSERVER_RUN"
"""Marks a daemon's descendants, so that they are found even after the daemon has died."""
EXIT_TIMEOUT = 10.0
"""Seconds within which a run's processes must exit after SIGTERM, and again after SIGKILL."""
POLL_INTERVAL = 0.1
_KILLS_AT_LOGOUT = (
    "busctl get-property org.freedesktop.login1 /org/freedesktop/login1 "
    "org.freedesktop.login1.Manager KillUserProcesses"
)

RunAction = Literal["check", "stop", "delete", "purge"]
"""What `act_on_run` does."""


def _locate(submission: str, host: str) -> tuple[Path, Path]:
    """Return the directory in which ``host`` keeps a run, and the target of its `CACHED_FOLDER`.

    Both are outside the cache, because results must wait until they are fetched. Their names depend on
    the host, because hosts may share their home directory. The second is shared by all submissions of
    a run and outlives them, as the cached data does.
    """
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        state = Path.home() / ".local/state"
    name = f"{submission}-{hashlib.sha256(host.encode()).hexdigest()[:8]}"
    run = submission.rpartition("-")[0]
    key = hashlib.sha256(f"{run} {host}".encode()).hexdigest()[:20]
    return state / "paramserver/hosted" / name, state / "paramserver/cached" / key


def daemon_directory(submission: str, host: str) -> Path:
    """Create and return the private directory in which the host ``host`` keeps a run."""
    directory, links = _locate(submission, host)
    for folder in (directory.parent, directory, links.parent, links):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        (directory / CACHED_FOLDER).symlink_to(links)
    return directory


def start_daemon(
    directory: Path,
    command: Sequence[str],
    variables: Mapping[str, str],
    job: str,
    inherited: Sequence[int],
) -> subprocess.Popen[bytes] | None:
    """Start the daemon in a session of its own, and return it, or None if one is running already.

    Args:
        directory: The daemon's directory, which becomes its working directory.
        command: Its command line.
        variables: Its environment.
        job: Its standard input, which has its secrets.
        inherited: The descriptors of further locks that it must hold.
    """
    with (directory / LOCK_FILE).open("a+") as lock, (directory / LOG_FILE).open("ab") as log:
        if not _try_lock(lock, fcntl.LOCK_EX):
            return None
        lock.truncate(0)
        (directory / PID_FILE).write_bytes(b"")
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            cwd=directory,
            env={**variables, RUN_VARIABLE: directory.name},
            pass_fds=[lock.fileno(), *inherited],
            start_new_session=True,
        )
        os.truncate(directory / PID_FILE, process.pid)
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError), process.stdin:  # the log says why
        process.stdin.write(job.encode())
    return process


def announce_port(directory: Path, port: int) -> None:
    """Tell `watch_daemon` that the daemon listens on ``port``."""
    os.truncate(directory / LOCK_FILE, port)


def watch_daemon(directory: Path) -> Iterator[int]:
    """Yield the daemon's port as soon as it listens, and return when it has exited."""
    port = 0
    with (
        contextlib.suppress(FileNotFoundError),
        (directory / LOCK_FILE).open() as lock,
        (directory / LOGINS_FILE).open("a+") as logins,
    ):
        fcntl.flock(logins, fcntl.LOCK_SH)
        while not _try_lock(lock, fcntl.LOCK_SH):
            if not port:
                port = os.fstat(lock.fileno()).st_size
                if port:
                    yield port
            time.sleep(POLL_INTERVAL)


def is_watched(directory: Path) -> bool:
    """Return True while an agent watches the daemon. An agent exits if its command falls silent."""
    with (directory / LOGINS_FILE).open("a+") as logins:
        return not _try_lock(logins, fcntl.LOCK_EX)


def act_on_run(submission: str, host: str, action: RunAction, timeout: float) -> bool:
    """End a run on this host, or only look for its processes.

    Args:
        submission: The name of the run's submission.
        host: This host's name.
        action: "check" changes nothing. All others end the run's processes, and "stop" first asks for
            a graceful stop. "delete" also deletes its directory, and "purge" its cached data too.
        timeout: The seconds to wait for the run to end gracefully.

    Returns:
        True if the run still had a process after ``timeout``.

    Raises:
        OSError: A process has survived, or a file cannot be deleted.
    """
    directory, links = _locate(submission, host)
    if action == "stop":
        _signal_daemon(directory, signal.SIGINT)
    is_running = not _wait_for_end(directory, timeout)
    if is_running and action != "check":
        _kill(directory)
    if action in ("delete", "purge"):
        _remove(directory)
    if action == "purge":
        _purge(links)
    return is_running


def _signal_daemon(directory: Path, number: int) -> bool:
    """Send a signal to the daemon, and return False if there is none. Signal 0 has no effect."""
    with (
        contextlib.suppress(FileNotFoundError, ProcessLookupError),
        (directory / LOCK_FILE).open() as lock,
    ):
        if not _try_lock(lock, fcntl.LOCK_SH):  # otherwise, its ID may be another process's by now
            if process := (directory / PID_FILE).stat().st_size:
                os.kill(process, number)
            return True
    return False


def _wait_for_end(directory: Path, timeout: float) -> bool:
    """Return True as soon as the run has no process here, or False after ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while _signal_daemon(directory, 0) or find_marked(RUN_VARIABLE, directory.name):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_INTERVAL)
    return True


def _kill(directory: Path) -> None:
    """End the daemon and its descendants, or raise `TimeoutError`."""
    if _signal_daemon(directory, signal.SIGTERM):
        _wait_for_end(directory, EXIT_TIMEOUT)
    deadline = time.monotonic() + EXIT_TIMEOUT
    while not _wait_for_end(directory, POLL_INTERVAL):  # a process may have just forked
        if time.monotonic() > deadline:
            raise TimeoutError(f"a process of the run has survived SIGKILL for {EXIT_TIMEOUT:g} s")
        _signal_daemon(directory, signal.SIGKILL)
        kill_marked(RUN_VARIABLE, directory.name)


def _purge(links: Path) -> None:
    """Delete the cache's entries to which ``links`` leads, unless another run is using them.

    The temporary entries beside them go too, because a killed worker leaves its working copy in one.
    """
    entries = {link.resolve() for link in links.glob("*")}
    for cache in {entry.parent for entry in entries}:
        entries.update(cache.glob("tmp-" + "[0-9a-f]" * 16))
    for entry in entries:
        # As in an eviction, it is renamed first, so that no other run finds half of it.
        doomed = entry.with_name(f"tmp-{os.urandom(8).hex()}")
        with contextlib.suppress(FileNotFoundError), (entry / "lock").open("r+") as lock:
            if _try_lock(lock, fcntl.LOCK_EX):
                entry.rename(doomed)
        _remove(doomed)
    _remove(links)


def _remove(directory: Path) -> None:
    """Delete a directory, if it exists. Another command may be deleting it too."""
    shutil.rmtree(directory, ignore_errors=True)
    if directory.exists():
        time.sleep(2 * POLL_INTERVAL)  # on NFS, `watch_daemon` must close its files first
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(directory)


def _try_lock(file: IO[str], kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def kills_at_logout() -> bool:
    """Return True if systemd ends all processes of a login when that closes, also a daemon."""
    try:
        done = subprocess.run(_KILLS_AT_LOGOUT.split(), capture_output=True, timeout=5, check=False)
    except OSError, subprocess.TimeoutExpired:
        return False
    return done.stdout.split() == [b"b", b"true"]

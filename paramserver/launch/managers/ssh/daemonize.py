"""Starts a run's daemon on a host, unless it is running; see `paramserver.daemon`.

This module runs in the agent, so it imports only the standard library.

A daemon holds the lock of `LOCK_FILE` for as long as it lives, so a run never has two on one host, even
if two commands log in at once. Once the daemon listens, it writes its port into that file.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

LOCK_FILE = "daemon.lock"
LOGINS_FILE = "logins.lock"
LOG_FILE = "daemon.log"
POLL_INTERVAL = 0.1
_KILLS_AT_LOGOUT = (
    "busctl get-property org.freedesktop.login1 /org/freedesktop/login1 "
    "org.freedesktop.login1.Manager KillUserProcesses"
)


def daemon_directory(run: str, host: str) -> Path:
    """Create and return the private directory in which the host ``host`` keeps a run.

    It is outside the cache, because results must wait until they are fetched. Its name depends on the
    host, because hosts may share their home directory.
    """
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        state = Path.home() / ".local/state"
    name = f"{run}-{hashlib.sha256(host.encode()).hexdigest()[:8]}"
    directory = state / "paramserver/hosted" / name
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.mkdir(mode=0o700, exist_ok=True)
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
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            cwd=directory,
            env=variables,
            pass_fds=[lock.fileno(), *inherited],
            start_new_session=True,
        )
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError), process.stdin:  # the log says why
        process.stdin.write(job.encode())
    return process


def watch_daemon(directory: Path) -> Iterator[int]:
    """Yield the daemon's port as soon as it listens, and return when it has exited."""
    port = ""
    with (
        contextlib.suppress(FileNotFoundError),
        (directory / LOCK_FILE).open() as lock,
        (directory / LOGINS_FILE).open("a+") as logins,
    ):
        fcntl.flock(logins, fcntl.LOCK_SH)
        while not _try_lock(lock, fcntl.LOCK_SH):
            if not port:
                port = lock.read()
                if port:
                    yield int(port)
            time.sleep(POLL_INTERVAL)


def is_watched(directory: Path) -> bool:
    """Return True while an agent watches the daemon. An agent exits if its command falls silent."""
    with (directory / LOGINS_FILE).open("a+") as logins:
        return not _try_lock(logins, fcntl.LOCK_EX)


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
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.stdout.split() == [b"b", b"true"]

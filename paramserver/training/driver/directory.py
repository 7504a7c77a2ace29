"""A run's output directory, and the lock that keeps two drivers out of it."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shlex
from pathlib import Path

from paramserver.checkpoint import MODEL_FILE, has_checkpoints, refuse_remains
from paramserver.errors import DirectoryInUse, UserError
from paramserver.training.result_file import RESULT_FILE

RUNS = Path("runs")
LOCK_FILE = ".lock"


def is_locked(directory: Path) -> bool:
    """Return True if a driver is running in a run directory.

    On a file system without locks, any run without a result file counts as running.
    """
    is_free = _is_free(directory)
    return not (is_free if is_free is not None else (directory / RESULT_FILE).exists())


def require_unlocked(directory: Path) -> None:
    """Raise `DirectoryInUse` if a process holds the lock of a run directory."""
    if _is_free(directory) is False:
        raise _in_use(directory)


def _in_use(directory: Path) -> DirectoryInUse:
    return DirectoryInUse(f"{directory}: another run is using this directory; stop it first")


def _is_free(directory: Path) -> bool | None:
    """Return True if nobody holds a directory's lock, and None if its file system has no locks."""
    try:
        lock = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return True
    try:
        return _try_lock(lock, fcntl.LOCK_SH)
    finally:
        os.close(lock)


def _try_lock(file: int, kind: int) -> bool | None:
    """Lock an open file without waiting, and return True on success.

    Return False if another process holds the lock, and None if the file system has no locks.
    """
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except OSError as error:  # SMB shares report a conflict as EACCES
        return False if error.errno in (errno.EWOULDBLOCK, errno.EACCES) else None
    return True


class RunDirectory:
    """Context manager that creates and locks a run's directory.

    Unless `keep` is called, the directories that it created and the files passed to `track` are removed
    on exit, so a run that fails to start leaves nothing behind.

    Args:
        path: The directory.
        resuming: True if the run that the directory already holds is being resumed.

    Raises:
        UserError: On entry, if the directory cannot be created, or holds another run or its remains.
        DirectoryInUse: On entry, if another process has locked it.
    """

    def __init__(self, path: Path, *, resuming: bool = False) -> None:
        self.path = path
        self._resuming = resuming
        self._created: list[Path] = []
        self._tracked: list[Path] = []
        self._lock: int | None = None
        self._kept = False

    def __enter__(self) -> RunDirectory:
        try:
            self._acquire()
        except OSError as error:
            self.__exit__()
            raise UserError(
                f"cannot create directory {self.path}: {error.strerror}: choose another with --output"
            ) from error
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if not self._kept:
            for path in reversed(self._tracked):  # the lock file is removed last
                with contextlib.suppress(OSError):
                    path.unlink(missing_ok=True)
            for level in reversed(self._created):
                with contextlib.suppress(OSError):
                    level.rmdir()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def track(self, *paths: Path) -> None:
        """Register newly created files for removal if the run fails to start."""
        self._tracked.extend(paths)

    def keep(self) -> None:
        """Keep the directory and its files when the context exits."""
        self._kept = True

    @property
    def is_held(self) -> bool:
        """True if this process has the lock, and the directory was not moved or deleted since."""
        try:
            current = (self.path / LOCK_FILE).stat()
        except FileNotFoundError:
            return False
        return self._lock is not None and os.path.samestat(os.fstat(self._lock), current)

    def _acquire(self) -> None:
        lock_file = self.path / LOCK_FILE
        while True:
            self._create(self.path)
            fresh = not lock_file.exists()
            lock = os.open(lock_file, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                if _try_lock(lock, fcntl.LOCK_EX) is False:  # None: continue without a lock
                    raise _in_use(self.path)
                # The previous holder may have deleted the lock file since we opened it; then retry.
                if lock_file.exists() and os.path.samestat(os.fstat(lock), lock_file.stat()):
                    self._lock = lock
                    break
            finally:
                if self._lock is None:
                    os.close(lock)
        if fresh:
            self.track(lock_file)
        if self._resuming:
            return
        if (self.path / MODEL_FILE).exists() or has_checkpoints(self.path):
            raise UserError(
                f"{self.path} holds another run: choose another --output, or continue with "
                f"--resume {shlex.quote(str(self.path))}"
            )
        refuse_remains(self.path)

    def _create(self, level: Path) -> None:
        """Create a directory and its parents, and record which ones were created."""
        try:
            self._create_one(level)
        except FileNotFoundError:
            if level.parent == level:
                raise
            self._create(level.parent)
            self._create_one(level)

    def _create_one(self, level: Path) -> None:
        try:
            level.mkdir()
        except OSError:
            if not level.is_dir():
                raise
        else:
            self._created.append(level)

"""The folder of a run: its place, its files, and the lock of the process at work there."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
from pathlib import Path

from nodes.models.file import MODEL_FILE
from paramserver.checkpoint.files import CHECKPOINTS_DIR, Checkpoint
from paramserver.errors import UserError
from paramserver.training.result import RESULT_FILE

RUNS = Path("runs")
LOCK_FILE = ".lock"


def folder_of(run: str, checkpoint: Checkpoint | None) -> Path:
    """Return a run's folder, unless another is given: the one of its checkpoint, or a new one."""
    home = home_of(checkpoint) if checkpoint is not None else None
    if home is not None:
        return home
    return RUNS / (checkpoint.spec.name if checkpoint is not None else run)


def home_of(checkpoint: Checkpoint) -> Path | None:
    """Return the folder of the run that a checkpoint lies in; None for one that was copied away."""
    return (
        checkpoint.directory.parent.parent
        if checkpoint.directory.parent.name == CHECKPOINTS_DIR
        else None
    )


def is_at_work(folder: Path) -> bool:
    """Return True if a process is at work in a run's folder.

    Where the disk has no locks, it may be in each run without a result.
    """
    try:
        lock = os.open(folder / LOCK_FILE, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        gets = _try_lock(lock, fcntl.LOCK_SH)
        return not (gets if gets is not None else (folder / RESULT_FILE).exists())
    finally:
        os.close(lock)


def _try_lock(file: int, kind: int) -> bool | None:
    """Lock an open file; return False if another process holds it, None if the disk has no locks."""
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):  # Windows' shares give the second
        return False
    except OSError:
        return None
    return True


class RunFolder:
    """The folder of a new run, or ``again`` of one that resumes: made and locked in the context.

    Unless `keep` is called, the folders that it made and the files that were `brought` are removed at
    the end: a run that cannot begin leaves nothing, and touches no other file.

    Raises:
        UserError: when entered; it cannot be made, holds another run, or another process is at work
            there.
    """

    def __init__(self, path: Path, *, again: bool = False) -> None:
        self.path = path
        self._again = again
        self._made: list[Path] = []
        self._brought: list[Path] = []
        self._lock: int | None = None
        self._kept = False

    def __repr__(self) -> str:
        return f"<RunFolder {self.path}>"

    def __enter__(self) -> RunFolder:
        try:
            self._take()
        except OSError as error:
            self.__exit__()
            raise UserError(
                f"cannot make the folder {self.path}: {error.strerror}: give another with --output"
            ) from error
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if not self._kept:
            for path in reversed(self._brought):  # the lock is the first, so it goes last
                with contextlib.suppress(OSError):
                    path.unlink(missing_ok=True)
            for level in reversed(self._made):
                with contextlib.suppress(OSError):
                    level.rmdir()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def brought(self, *paths: Path) -> None:
        """Count files that were not there before as part of this run."""
        self._brought.extend(paths)

    def keep(self) -> None:
        """Let the folder and its files outlast the context."""
        self._kept = True

    def _take(self) -> None:
        place = self.path / LOCK_FILE
        while True:
            self._make(self.path)
            fresh = not place.exists()
            lock = os.open(place, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                if _try_lock(lock, fcntl.LOCK_EX) is False:  # without locks it goes on
                    raise UserError(f"{self.path}: another run is at work there; stop it first")
                # The process that held it before may have removed the file meanwhile: then try anew.
                if place.exists() and os.path.samestat(os.fstat(lock), place.stat()):
                    self._lock = lock
                    break
            finally:
                if self._lock is None:
                    os.close(lock)
        if fresh:
            self.brought(place)
        there = (self.path / MODEL_FILE).exists() or any(self.path.glob(f"{CHECKPOINTS_DIR}/*"))
        if there and not self._again:
            raise UserError(
                f"{self.path} holds another run: give a new folder with --output, or go on with "
                f"--resume {shlex.quote(str(self.path))}"
            )

    def _make(self, level: Path) -> None:
        """Make a folder and those above it, and remember which were not there."""
        try:
            self._make_one(level)
        except FileNotFoundError:
            if level.parent == level:
                raise
            self._make(level.parent)
            self._make_one(level)

    def _make_one(self, level: Path) -> None:
        try:
            level.mkdir()
        except FileNotFoundError:
            raise
        except OSError:
            if not level.is_dir():
                raise
        else:
            self._made.append(level)

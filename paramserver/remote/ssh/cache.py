"""A host's cache of installed software, which concurrent runs share.

This module runs in the agent, so it imports only the standard library.

An entry is a directory. A virtual environment cannot be renamed, so an entry is built in place, and
counts as complete only once it has the file `MARKER`. That file is written after everything else has
reached the disk, and is deleted first. Two locks belong to each entry. Every run that uses or builds it
shares ``NAME.use``, which an eviction needs exclusively. The one run that builds it holds
``NAME.build``. The kernel releases both when their holder dies, so no lock is ever stale.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Callable
from pathlib import Path

MARKER = ".complete"
"""The file that holds an entry's size in bytes. Its modification time is that of the last use."""
MAX_ENTRIES = 16


class SoftwareCache:
    """An SSH host's cache of installed software, with one subdirectory of ``root`` per entry.

    Entries that are not in use are deleted when the cache exceeds ``limit`` bytes.

    Attributes:
        locks: The descriptors that keep the used entries. A process that inherits them does so too.
    """

    def __init__(self, root: Path, limit: int) -> None:
        self._root = root
        self._limit = limit
        self._held = contextlib.ExitStack()
        self.locks: list[int] = []

    def use(self, name: str, build: Callable[[Path, int], None]) -> Path:
        """Return the directory of a cache entry, building it first if it is missing.

        No process deletes the entry until `close` is called.

        Args:
            name: The entry's name, which must identify its content.
            build: Fills the empty directory, if the entry is missing. Its second argument is the
                descriptor of the lock for building. Its child processes must inherit that, so that
                nobody builds the entry again while they outlive this process.

        Raises:
            OSError: The disk is full or not writable.
        """
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry = self._root / name
        in_use = self._held.enter_context(entry.with_suffix(".use").open("a+"))
        fcntl.flock(in_use, fcntl.LOCK_SH)
        self.locks.append(in_use.fileno())
        with entry.with_suffix(".build").open("a+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if _read_marker(entry) is None:
                _remove(entry)
                entry.mkdir()
                try:
                    build(entry, lock.fileno())
                    size = sum(file.lstat().st_size for file in entry.rglob("*"))
                    os.sync()
                    (entry / MARKER).write_text(str(size))
                except BaseException:
                    _remove(entry)
                    raise
            (entry / MARKER).touch()
        return entry

    def evict(self) -> None:
        """Delete the incomplete entries, and the least recently used ones beyond the limits."""
        complete = []
        for entry in filter(Path.is_dir, self._root.glob("*")):
            if (marker := _read_marker(entry)) is None:
                _remove_if_unused(entry)
            else:
                complete.append((*marker, entry))
        total = 0
        for index, (_, size, entry) in enumerate(sorted(complete, reverse=True)):
            total += size
            if total > self._limit or index >= MAX_ENTRIES:
                _remove_if_unused(entry)

    def close(self) -> None:
        """Allow the eviction of the entries that `use` has returned."""
        self._held.close()


def _read_marker(entry: Path) -> tuple[float, int] | None:
    """Return the time of an entry's last use and its size, or None if it is incomplete."""
    marker = entry / MARKER
    try:
        return marker.stat().st_mtime, int(marker.read_text())
    except FileNotFoundError, ValueError:  # a power failure may leave an empty file
        return None


def _remove_if_unused(entry: Path) -> None:
    with contextlib.suppress(OSError), entry.with_suffix(".use").open("a+") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _remove(entry)


def _remove(entry: Path) -> None:
    (entry / MARKER).unlink(missing_ok=True)
    shutil.rmtree(entry, ignore_errors=True)

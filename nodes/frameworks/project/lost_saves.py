"""Finds the files that a main worker was saving when it was lost. All functions block.

A dead worker cannot say what it was writing, and libraries write through native code, which no hook
sees. But the file system knows. The main worker touches a *marker* whenever its script is back in the
run's code, so a file that it did not finish is newer than its marker. A file that was saved again is
newer than the loss too. What lies between the two times goes to `may_be_cut_off`. Markers and files
get their times from the file system, so the hosts' clocks do not matter.

    marker ... best.pt is written ... the worker dies ... loss ... a new main worker saves last.pt

If the workers work in place, the markers are in the run's directory, and the driver searches at the
run's end. In a working copy, the worker's parent process searches as soon as the worker has died.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

from nodes.frameworks.project.cut_off import is_whole, may_be_cut_off
from nodes.frameworks.project.manifest import MAX_DOCUMENT_BYTES, MAX_FILES, is_code
from nodes.frameworks.project.selection import is_environment, is_run_directory
from paramserver.checkpoint import CHECKPOINTS_DIR

MARKERS = ".main-workers"
"""The folder for markers in a run's directory. It outlasts an attempt that has left a file cut off."""


class SaveMarker:
    """A worker's marker at ``path``. Errors are ignored, since they must not end a healthy script.

    A journal beside it lists the files that the script is known to have rewritten since the last touch.
    That tells a table from a log, and finds files outside the project.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._journal = path.with_suffix(".journal")
        self._is_main = True  # this process may have been the main worker before it restarted
        self._has_entries = True
        self.touch(is_main=False)

    def touch(self, *, is_main: bool) -> None:
        """Note that the script is not in the middle of a save."""
        with contextlib.suppress(OSError):
            if self._has_entries:
                self._has_entries = False
                self._journal.unlink(missing_ok=True)
            if is_main:
                self._path.touch()
            elif self._is_main:
                self._path.unlink()
        self._is_main = is_main

    def note_takeover(self) -> None:
        """Note that this worker becomes the main one, which it may learn before the driver does."""
        _note_loss(self._path.parent)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Note a file that is opened for rewriting. Pass this method to `sys.addaudithook`."""
        if event == "open" and arguments[2] & (os.O_TRUNC | os.O_EXCL):
            self.note_file(arguments[0])

    def note_file(self, file: Any) -> None:
        """Put a file that the script is about to rewrite into the journal, if it is given as a path."""
        if self._is_main:
            with contextlib.suppress(TypeError, ValueError, OSError):
                path = os.path.realpath(os.fsencode(file))
                self._has_entries = True
                with self._journal.open("ab") as journal:
                    journal.write(path + b"\0")


def _note_loss(folder: Path) -> None:
    with contextlib.suppress(OSError):
        (folder / f"{os.urandom(8).hex()}.loss").touch()


def find_cut_off(
    marker: Path, lost_ns: float, roots: Iterable[str], *, needs_proof: bool = False
) -> set[str]:
    """Return the files that may be cut off, of those last written between ``marker`` and ``lost_ns``.

    They are in the marker's journal, or at or below the real paths ``roots``. With ``needs_proof``,
    a file counts only if its format shows that it is cut off.
    """
    since_ns = marker.stat().st_mtime_ns
    rewritten = set[str]()
    with contextlib.suppress(OSError), marker.with_suffix(".journal").open("rb") as journal:
        rewritten.update(map(os.fsdecode, journal.read(MAX_DOCUMENT_BYTES).split(b"\0")))
    found = set()
    for path in chain(rewritten, *(islice(_walk(root), MAX_FILES) for root in roots)):
        with contextlib.suppress(OSError):
            written_ns = os.stat(path).st_mtime_ns
            if not (since_ns <= written_ns <= lost_ns and os.path.isfile(path)) or is_code(path):
                continue
            # Within one tick of the clock, the file may as well have been closed before the touch.
            is_older = written_ns == since_ns and path not in rewritten
            if (is_older or needs_proof) and is_whole(path) is not False:
                continue
            if may_be_cut_off(path, is_rewritten=path in rewritten):
                found.add(path)
    return found


def _walk(root: str) -> Iterator[str]:
    """Yield ``root`` and what is below it, breadth first, so that large data sets come last."""
    yield root
    directories = deque([root])
    while directories:
        directory = directories.popleft()
        if is_environment(directory):
            continue
        own = CHECKPOINTS_DIR if is_run_directory(directory) else None
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if not (entry.name.startswith(".") or entry.name in (own, "__pycache__")):
                    yield entry.path
                    if entry.is_dir():
                        directories.append(entry.path)


class LossRecord:
    """The driver's record, in the run's ``directory``, of when main workers were lost in place."""

    def __init__(self, directory: Path) -> None:
        self._folder = directory.absolute() / MARKERS
        with contextlib.suppress(OSError):  # the run reports a full disk when it saves
            self._folder.mkdir(mode=0o700, exist_ok=True)
            # A killed driver has left these, and much else may have been written since.
            for marker in {*self._folder.glob("*.marker")} - self._losses().keys():
                marker.unlink()

    def note_loss(self) -> None:
        """Note that a main worker may just have been lost."""
        _note_loss(self._folder)

    def _losses(self) -> dict[Path, int]:
        """Return the markers that a loss has followed, each with the time of that loss."""
        paths = [*self._folder.glob("*.marker"), *self._folder.glob("*.loss")]
        times = {path: path.stat().st_mtime_ns for path in paths}
        losses = sorted(ns for path, ns in times.items() if path.suffix == ".loss")
        return {
            path: losses[bisect_left(losses, ns)]
            for path, ns in times.items()
            if path.suffix == ".marker" and losses and ns <= losses[-1]
        }

    def close(self, roots: Iterable[str], *, has_gaps: bool) -> set[str]:
        """Return the files that may still be cut off, and delete the record if there are none.

        Unless the run ``has_gaps``, no code under ``is_main`` was lost, and other programs may have
        written the files.
        """
        roots = set(map(os.path.realpath, roots))
        found = set[str]()
        with contextlib.suppress(OSError):
            for marker, lost_ns in self._losses().items():
                found |= find_cut_off(marker, lost_ns, roots, needs_proof=not has_gaps)
        if not found:
            shutil.rmtree(self._folder, ignore_errors=True)
        return found

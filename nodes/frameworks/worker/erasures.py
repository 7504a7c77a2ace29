"""Notes which files a script's set-up erases, since a new start of the script would erase them again.

For example, a set-up writes the header of ``loss.csv`` with the mode "w", and each epoch appends a row.
A worker with a working copy gets such rows back from the driver; see `Outputs.repair`. If the workers
write in place, nobody has them, so a healthy worker must not repeat that set-up.

A set-up such as ``if exists(out): rmtree(out)`` erases nothing at its first start. So a directory that
it has newly created in the project counts too. If that has existed before, the set-up shows its intent.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any

from nodes.frameworks.project.logs import has_events

MAX_PATHS = 10_000
FILE_EVENTS = frozenset({"open", "os.mkdir", "os.remove", "shutil.rmtree"})
"""The audit events with which a script creates, truncates or deletes a path."""


class Erasures:
    """The paths that a script has truncated or deleted before it began to train."""

    def __init__(self) -> None:
        self._in_setup = True
        self._paths: dict[str, set[tuple[str, int]]] = {}
        self._created: set[str] = set()
        self._sizes: dict[str, int] = {}  # of each path before the set-up has first changed it

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Note an operation of the set-up. Pass this method to `sys.addaudithook`."""
        if not self._in_setup or event not in FILE_EVENTS or len(self._sizes) >= MAX_PATHS:
            return
        if event == "open" and not arguments[2] & (os.O_TRUNC | os.O_CREAT):
            return
        if event == "os.remove" and arguments[1] != -1:  # relative to a directory, as within rmtree
            return
        with contextlib.suppress(TypeError, OSError):  # a descriptor has no path
            path = os.path.abspath(os.fsdecode(arguments[0]))
            erases = event != "os.mkdir" and (event != "open" or arguments[2] & os.O_TRUNC)
            if path not in self._sizes and (erases or not os.path.exists(path)):
                self._sizes[path] = _size_of(path)
            if event == "os.mkdir":
                if path in self._paths or not _is_new_output_directory(Path(path)):
                    return
                self._created.add(path)
            elif not erases:
                return
            self._paths[path] = set()

    def end_setup(self) -> list[str]:
        """Remember what the set-up has left at those paths. Later calls do nothing.

        Returns:
            The project's files and directories that the set-up has left smaller than it found them.
            Hidden ones and those elsewhere do not count, because libraries keep temporary files there.
        """
        if not self._in_setup:
            return []
        self._in_setup = False
        self._paths = {path: _files_at(path) for path in list(self._paths)}
        shrunk = [os.path.relpath(one) for one, size in self._sizes.items() if _size_of(one) < size]
        # A path outside the project begins with "..".
        return [one for one in shrunk if not any(part[0] == "." for part in Path(one).parts)]

    def describe_loss(self) -> str | None:
        """Return what a repeated set-up would erase of the later output, or None if nothing."""
        for path, files in self._paths.items():
            if not has_events(path) and _files_at(path) - files:
                name = os.path.basename(path)
                if path in self._created:
                    return (
                        f"a new start of the script might erase {name!r}; create it before the run"
                    )
                return f"a new start of the script would erase {name!r}"
        return None


def _is_new_output_directory(path: Path) -> bool:
    if path.name == "__pycache__" or path.exists():
        return False
    return path.is_relative_to(Path.cwd())


def _size_of(path: str) -> int:
    return sum(size for _, size in _files_at(path))


def _files_at(path: str) -> set[tuple[str, int]]:
    """Return the path and the size of each nonempty file at or below ``path``.

    Times do not count, because every worker's set-up may write the same settings or lock files.
    """
    below = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]
    files = set()
    for file in filter(os.path.isfile, [path, *below]):
        with contextlib.suppress(OSError):
            size = os.path.getsize(file)
            if size:
                files.add((file, size))
    return files

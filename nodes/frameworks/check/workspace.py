"""A temporary copy of the user's working directory, in which every scenario starts anew.

The files are copied, because a script would write through a link, and so overwrite the user's own
``best.pt``. The copy lies as deep below its root as the original lies below ``/``, so that a path with
``..`` stays in the temporary directory too.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from nodes.frameworks.project.selection import is_environment
from paramserver.errors import NotReady, UserError

MAX_BYTES = 4 << 30
MAX_FILES = 100_000


def absolute(path: str | Path) -> Path:
    """Return an absolute path without ``..``. Unlike `Path.resolve`, this follows no link."""
    return Path(os.path.abspath(path))


class Workspace:
    """A temporary copy of the current directory, in which ``paramserver check`` runs the script.

    Call `reset` before each scenario. The copy is empty until the first call.

    Args:
        root: The directory that stands for ``/``. Its parent is never copied.
        copied: Further paths to copy.
        linked: The paths that are linked instead, and so are not protected. Python environments and
            ``.git`` are always linked.
        excluded: The paths that the copy lacks.

    Attributes:
        directory: The copy of the current directory.

    Raises:
        UserError: A linked path is invalid, or there is too much to copy.
    """

    def __init__(
        self, root: Path, copied: Sequence[Path], linked: Sequence[Path], excluded: Sequence[Path]
    ) -> None:
        self._root = root
        self.directory = self._copy_of(Path.cwd())
        self._excluded = {root.parent, *map(absolute, excluded)}
        self._links: dict[Path, Path] = {}  # the target of each link in the copy
        self._files: dict[Path, Path] = {}  # the original of each copied file
        self._directories: set[Path] = set()
        self._versions: dict[Path, tuple[int, ...]] = {}
        self._bytes = 0
        for path in map(absolute, linked):
            if not path.exists() or Path.cwd().is_relative_to(path):
                raise UserError(f"--link {path}: must exist, and not contain the current directory")
            self._links[self._copy_of(path)] = path
        for path in (Path.cwd(), *map(absolute, copied)):
            if self._links.keys().isdisjoint(self._copy_of(path).parents):
                self._add(path, {})

    def _copy_of(self, path: Path) -> Path:
        return self._root / path.relative_to(path.anchor)

    def _add(self, path: Path, parents: dict[Path, Path]) -> None:
        """Add a path to what `reset` will copy or link.

        ``parents`` maps the real paths of the enclosing directories to their copies, to detect
        cycles.
        """
        copy = self._copy_of(path)
        if path in self._excluded or copy in self._links or copy in self._files:
            return
        if path.name == "__pycache__" or not os.access(path, os.R_OK):
            return
        if path.is_file():
            self._files[copy] = path
            self._bytes += path.stat().st_size
            if self._bytes > MAX_BYTES or len(self._files) > MAX_FILES:
                raise UserError(
                    f"there are more than {MAX_BYTES >> 30} GiB or {MAX_FILES:,} files to copy, such "
                    f"as {os.path.relpath(path)}: pass --link PATH for data that the script only "
                    "reads, and --exclude PATH for what it does not need"
                )
        elif (real := path.resolve()) in parents:  # a cycle of links
            self._links[copy] = parents[real]
        elif parents and _belongs_to_tool(path):
            self._links[copy] = path
        elif path.is_dir():
            self._directories.add(copy)
            for child in sorted(path.iterdir()):
                self._add(child, parents | {real: copy})

    def reset(self) -> None:
        """Undo what a script has changed, and copy what is missing.

        Raises:
            NotReady: A file cannot be copied.
        """
        try:
            for path in self._entries():
                if path.is_dir() and not path.is_symlink():
                    if not any(path.iterdir()):
                        path.rmdir()
                elif self._versions.get(path) != _version(path):  # which includes all links
                    path.unlink()
            for directory in self._directories | {one.parent for one in self._files | self._links}:
                directory.mkdir(parents=True, exist_ok=True)
            for copy, original in self._files.items():
                if not copy.exists():
                    shutil.copy2(original, copy)
                    self._versions[copy] = _version(copy)
            for link, target in self._links.items():
                link.symlink_to(target)
        except OSError as error:
            raise NotReady(
                f"cannot copy the current directory: {error}: set TMPDIR, or pass --link or --exclude"
            ) from None

    def written(self) -> set[str]:
        """Return the relative paths of the files that were written since `reset`."""
        written = set()
        for path in self._entries():
            is_file = path.is_file() and not path.is_symlink() and path.parent.name != "__pycache__"
            if is_file and self._versions.get(path) != _version(path):
                written.add(os.path.relpath(path, self.directory))
        return written

    def _entries(self) -> Iterator[Path]:
        """Yield everything in the copy, a directory after its contents, without following links."""
        for parent, directories, files in os.walk(self._root, topdown=False):
            for name in (*files, *directories):
                yield Path(parent, name)


def _belongs_to_tool(directory: Path) -> bool:
    return is_environment(directory) or directory.name == ".git"


def _version(path: Path) -> tuple[int, ...]:
    status = path.lstat()
    return status.st_mtime_ns, status.st_size, status.st_ino

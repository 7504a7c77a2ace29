"""Makes a worker in the user's own directory import the modules as the snapshot has them.

The modules keep their paths, so a script still finds the data beside its ``__file__``.
"""

from __future__ import annotations

import contextlib
import importlib.util
import io
import linecache
import logging
import os
import sys
from importlib import machinery
from pathlib import Path
from types import CodeType, ModuleType

from nodes.frameworks.project.snapshot import ProjectSnapshot

log = logging.getLogger(__name__)


def compile_source(source: bytes, path: str) -> CodeType:
    """Compile a module, whose tracebacks then show ``source`` even if the user edits its file."""
    lines = io.StringIO(importlib.util.decode_source(source)).readlines()
    linecache.cache[path] = len(source), None, lines, path  # without a time, it is never read again
    return compile(source, path, "exec", dont_inherit=True)


class SnapshotSources:
    """Lets a worker import modules from the project snapshot, so that later edits have no effect.

    All blobs of the snapshot must be in this machine's cache.
    """

    def __init__(self, snapshot: ProjectSnapshot) -> None:
        self._snapshot = snapshot
        self._files = snapshot.manifest.files
        folders = {os.path.dirname(path) for path in self._files}
        self._directories = folders | {os.path.dirname(folder) for folder in folders}

    def __contains__(self, path: str) -> bool:
        return os.path.realpath(path) in self._files

    def read(self, path: Path) -> bytes:
        """Return a file's content from the snapshot or, if it is not in there, from the disk."""
        if (version := self._files.get(os.path.realpath(path))) is None:
            return path.read_bytes()
        return b"".join(map(self._snapshot.store.read, version.blobs))

    def install(self) -> None:
        """Make this process import from the snapshot."""
        sys.path_hooks.insert(0, self._create_finder)
        for directory in list(sys.path_importer_cache):
            if os.path.realpath(directory) in self._directories:
                del sys.path_importer_cache[directory]

    def _create_finder(self, directory: str) -> _Finder:
        if os.path.realpath(directory) not in self._directories:
            raise ImportError("not a directory of the snapshot")
        return _Finder(directory, self)


class _Finder(machinery.FileFinder):
    """Finds a directory's modules like Python's own finder, but prefers the snapshot's sources."""

    def __init__(self, directory: str, sources: SnapshotSources) -> None:
        super().__init__(
            directory,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._sources = sources

    def find_spec(self, name: str, target: ModuleType | None = None) -> machinery.ModuleSpec | None:
        stem = os.path.join(self.path, name.rpartition(".")[2])
        for path in filter(self._sources.__contains__, (f"{stem}/__init__.py", f"{stem}.py")):
            source = self._sources.read(Path(path))
            with contextlib.suppress(OSError):
                if Path(path).read_bytes() == source:
                    break
            log.warning(
                "%s has changed, so it is imported as it was at the run's start; if the script "
                "generates it, pass it to --exclude",
                path,
            )
            loader = _Loader(name, path, source)
            return importlib.util.spec_from_file_location(name, path, loader=loader)
        return super().find_spec(name, target)


class _Loader(machinery.SourceFileLoader):
    """Loads a module from ``source``. It ignores cached bytecode, which may be of an edited file."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile_source(self._source, self.path)

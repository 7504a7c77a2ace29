"""Keeps the inputs of earlier runs on a host, so that a second launch need not send them again."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from paramserver.errors import BlobUnavailable
from paramserver.training.detached.messages import FilePart
from paramserver.training.detached.stored import StoredRun, verify

MIN_FREE_BYTES = 1 << 30


class InputCache:
    """A directory with one file for each part, which a user's daemons on one host share. It blocks.

    A run gets hard links to these files, so it costs no further space, and no eviction harms it. A file
    is verified before each use, so the cache needs no locks.

    Args:
        directory: The directory, which need not exist.
        limit: The size in bytes beyond which the least recently used files are deleted.
    """

    def __init__(self, directory: Path, limit: int) -> None:
        self._directory = directory
        self._limit = limit

    def adopt(self, run: StoredRun, parts: Iterable[FilePart]) -> list[FilePart]:
        """Give ``run`` those of the input ``parts`` that are here, and return the others."""
        missing = []
        for part in parts:
            path = self._directory / part.digest
            try:
                verify(part, path.read_bytes(), run.name)
                os.utime(path)
                run.link_part(part, path)
            except (OSError, BlobUnavailable):
                missing.append(part)
        return missing

    def add(self, run: StoredRun, part: FilePart, content: bytes | bytearray) -> None:
        """Store an input of ``run``, and keep it here too if that is possible."""
        with contextlib.suppress(OSError):
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=self._directory, delete=False) as file:
                file.write(content)
            os.replace(file.name, self._directory / part.digest)
        if self.adopt(run, [part]):
            run.write_part(part, content)

    def trim(self) -> None:
        """Delete the oldest files while the cache is too large, or the disk is nearly full."""
        with contextlib.suppress(OSError):  # another daemon may be trimming it too
            files = {path: path.stat() for path in self._directory.iterdir()}
            excess = sum(status.st_size for status in files.values()) - self._limit
            excess = max(excess, MIN_FREE_BYTES - shutil.disk_usage(self._directory).free)
            for path in sorted(files, key=lambda path: files[path].st_mtime_ns):
                if excess <= 0:
                    break
                path.unlink()
                excess -= files[path].st_size

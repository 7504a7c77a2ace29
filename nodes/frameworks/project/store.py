"""Converts between files and blobs. All functions block."""

from __future__ import annotations

import contextlib
import io
import os
import stat
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import BinaryIO

from nodes.frameworks.project.manifest import BLOB_BYTES, FileVersion, Stamp, blob_spans
from paramserver.base import PRIVATE, content_hash, keep_access
from paramserver.files import BlobDirectory, replacing
from paramserver.operating_system import sync_to_disk


def leads_through_link(path: str) -> bool:
    """Return True if a normalized absolute path, or one of its parents, is a symbolic link."""
    return os.path.realpath(path) != path


def starts_with(path: str, version: FileVersion) -> bool:
    """Return True if a file begins with all of the content of ``version``."""
    with open(path, "rb") as file:
        for digest, _, size in version.layout():
            if content_hash(file.read(size)) != digest:
                return False
    return True


class BlobStore(BlobDirectory):
    """A directory of blobs, into which files are split and from which they are assembled."""

    def add_bytes(self, content: bytes) -> FileVersion:
        """Store ``content`` as one or more blobs, and return the `FileVersion` that lists them."""
        starts = range(0, len(content), BLOB_BYTES)
        return FileVersion(len(content), [self.add(content[at : at + BLOB_BYTES]) for at in starts])

    def extend(self, version: FileVersion, content: bytes) -> FileVersion:
        """Return the version of a log that has ``content`` after that of ``version``."""
        total = version.size + len(content)
        spans = list(blob_spans(total, is_log=True))
        known = {(start, size): digest for digest, start, size in version.layout()}
        blobs = [known[span] for span in takewhile(known.__contains__, spans)]
        tail = io.BytesIO(b"".join([*map(self.read, version.blobs[len(blobs) :]), content]))
        blobs += [self.add(tail.read(size)) for _, size in spans[len(blobs) :]]
        return version._replace(size=total, blobs=blobs, is_log=True)

    def add_file(self, path: str, stamp: Stamp, *, is_log: bool = False) -> FileVersion | None:
        """Store a file as blobs, and return its `FileVersion`, or None if it has changed meanwhile.

        ``stamp`` has the size and the modification time that the file must still have after reading.
        """
        with open(path, "rb") as file:
            blobs = [self.add(file.read(size)) for _, size in blob_spans(stamp.size, is_log)]
            status = os.fstat(file.fileno())
        if Stamp.of(status) != stamp:
            return None
        return FileVersion(
            stamp.size, blobs, stamp.modified_ns, bool(status.st_mode & stat.S_IXUSR), is_log
        )

    def extract(self, version: FileVersion, path: str) -> None:
        """Assemble a file from its blobs at ``path`` in a working copy.

        The content is copied and not linked, so a script that writes to the file cannot change the
        blobs.
        """
        with self._extracting(version, path, 0o777 if version.is_executable else 0o666) as file:
            os.utime(file.fileno(), ns=(version.modified_ns, version.modified_ns))

    def complete(self, version: FileVersion, path: str, known: FileVersion | None) -> bool:
        """Try to bring a file to ``version`` without replacing it, and return True on success.

        Only a log is appended to. ``known`` is the file's present content, which need not be read, if
        the caller knows it.
        """
        if not os.path.isfile(path):
            return False
        status = os.lstat(path)
        length = status.st_size
        may_grow = version.is_log and status.st_nlink == 1 and os.access(path, os.W_OK)
        if length > version.size or (length < version.size and not may_grow):
            return False
        verified = set(known.layout()) if known is not None else set()
        flags = os.O_RDONLY if length == version.size else os.O_RDWR | os.O_APPEND
        mode = "rb" if length == version.size else "ab"
        with open(os.open(path, flags | os.O_NOFOLLOW), mode) as file:
            for digest, start, size in version.layout():
                if (digest, start, size) in verified:
                    continue
                present = os.pread(file.fileno(), max(0, min(size, length - start)), start)
                content = self.read(digest)
                if not content.startswith(present):
                    return False
                if len(present) < len(content):
                    file.write(content[len(present) :])
            if length < version.size:
                file.flush()
                sync_to_disk(file.fileno())
        return True

    def export(self, version: FileVersion, path: str, before_rename: Callable[[], None]) -> None:
        """Assemble a file from its blobs at ``path`` on the user's disk, atomically and durably.

        The file is never executable. ``before_rename`` is called just before the file replaces
        ``path``, and may raise an error to prevent that.
        """
        with self._extracting(version, path, PRIVATE if os.path.exists(path) else 0o666) as file:
            keep_access(file.fileno(), path)
            sync_to_disk(file.fileno())
            before_rename()

    @contextlib.contextmanager
    def _extracting(self, version: FileVersion, path: str, mode: int) -> Iterator[BinaryIO]:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with replacing(path, mode) as file:
            for digest in version.blobs:
                self._on_progress(file.write(self.read(digest)))
            file.flush()
            yield file

"""Keeps blobs in a directory. All functions block."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO

from paramserver.base import content_hash
from paramserver.errors import BlobUnavailable

PARTIAL_PREFIX = ".partial-"
"""Starts the names of incomplete files and directories, which are neither sent nor returned."""


@contextlib.contextmanager
def replacing(path: str, mode: int) -> Iterator[BinaryIO]:
    """Write a file atomically. Several processes may do so at once, and no link is followed."""
    partial = os.path.join(os.path.dirname(path), PARTIAL_PREFIX + secrets.token_hex(8))
    try:
        with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
        os.replace(partial, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(partial)
        raise


class BlobDirectory:
    """A directory with one private file for each blob. A failure to write raises `OSError`.

    Args:
        directory: The directory, which exists.
        on_progress: Called with the size of each blob that is stored or extracted.
    """

    def __init__(
        self, directory: Path, on_progress: Callable[[int], None] = lambda _: None
    ) -> None:
        self.directory = directory
        self._on_progress = on_progress

    def path(self, digest: str) -> str:
        """Return the path of a blob's file, which may not exist."""
        return f"{self.directory}/{digest}"

    def missing(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return those of the blobs, given as sizes by digest, that the store lacks."""
        return {digest: size for digest, size in sizes.items() if not self._has(digest, size)}

    def _has(self, digest: str, size: int) -> bool:
        try:
            return os.stat(self.path(digest)).st_size == size
        except OSError:
            return False

    def adopt(self, other: BlobDirectory, sizes: Mapping[str, int]) -> None:
        """Link or copy the blobs in ``sizes`` that this store lacks from ``other``, if it has them."""
        for digest in self.missing(sizes):
            try:
                os.link(other.path(digest), self.path(digest))
            except OSError:  # some file systems have no hard links
                with contextlib.suppress(BlobUnavailable):
                    self.add(other.read(digest))

    def add(self, content: bytes | memoryview) -> str:
        """Store a blob, and return its digest."""
        digest = content_hash(content)
        if not self._has(digest, len(content)):
            with replacing(self.path(digest), 0o600) as file:
                file.write(content)
        self._on_progress(len(content))
        return digest

    def read(self, digest: str) -> bytes:
        """Return a blob, or raise `BlobUnavailable`. A damaged blob is deleted."""
        with contextlib.suppress(OSError):
            with open(self.path(digest), "rb") as file:
                content = file.read()
            if content_hash(content) == digest:
                return content
            os.unlink(self.path(digest))
        raise BlobUnavailable(f"blob {digest:.12} in {self.directory} is missing or damaged")

    def discard_damaged(self, digests: Iterable[str]) -> None:
        """Delete those of the blobs that a power failure has damaged, so that they count as missing."""
        for digest in digests:
            with contextlib.suppress(BlobUnavailable):
                self.read(digest)

    def keep_only(self, digests: Container[str]) -> None:
        """Delete every blob whose digest is not in ``digests``."""
        for name in os.listdir(self.directory):
            if name not in digests and not name.startswith(PARTIAL_PREFIX):
                os.unlink(self.path(name))

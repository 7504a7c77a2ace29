"""Follows the logs that a script keeps open, as ``tail -f`` does. All functions block.

The beginning of a log is useful, unlike that of a model, so only logs are returned while they are open.

A new main worker *inherits* the logs that its predecessor had open. What it returns for such a log is
the inherited content, and then its own file without the first lines that both have in common. In mode
"a", those are all inherited lines. In mode "w", they may be a table's header:

    inherited     own file      returned
    step,loss     step,loss     step,loss
    1,0.9         2,0.7         1,0.9
                                2,0.7
"""

from __future__ import annotations

import os
import re
from typing import BinaryIO, NamedTuple

from nodes.frameworks.project.manifest import BLOB_BYTES, FileVersion
from nodes.frameworks.project.store import BlobStore
from paramserver.base import common_length, content_hash

SAMPLE_BYTES = 4096
_EMPTY = FileVersion(0, [], is_log=True, is_open=True)
_TEXT_NAMES = re.compile(
    r".*\.(log|out|err|txt|csv|tsv|jsonl|ndjson)|.*\.log\.[\d._-]+|[^.]*(log|stdout|stderr)[^.]*",
    re.IGNORECASE,
)


def has_events(path: str) -> bool:
    """Return True for a file of TensorBoard, which gives each writer's file a new name."""
    return ".tfevents." in os.path.basename(path)


def has_log_name(path: str) -> bool:
    """Return True if a file of this name is a log, provided that it holds text."""
    return _TEXT_NAMES.fullmatch(os.path.basename(path)) is not None


def is_log(path: str) -> bool:
    """Return True for TensorBoard's events, for JSON lines, and for text with the name of a log."""
    is_json = path.endswith(".json")
    if not (is_json or has_log_name(path)):
        return has_events(path)
    with open(path, "rb") as file:
        head = file.read(SAMPLE_BYTES)
    if is_json:
        return re.match(rb"\{.*\}\r?\n", head) is not None
    return b"\0" not in head


class FollowedLog(NamedTuple):
    """Records how far a log has been read.

    Attributes:
        inherited: What earlier main workers have returned.
        version: That, and what this worker has added.
        offset: The position in this worker's file from which it adds more.
        checksum: A hash of some bytes before ``offset``, which shows whether the file was rewritten.
        inode: The file's inode, or None if the file was never seen open.
    """

    inherited: FileVersion = _EMPTY
    version: FileVersion = _EMPTY
    offset: int = 0
    checksum: str = content_hash(b"")
    inode: int | None = None

    def was_replaced(self, path: str) -> bool:
        """Return True if the log was rotated, or was closed and then written anew."""
        with open(path, "rb") as file:
            if self.inode not in (None, os.fstat(file.fileno()).st_ino):
                return True
            has_grown = self.offset > 0 and _checksum(file, self.offset) == self.checksum
        return not (self.version.is_open or has_grown)

    def skip_earlier_lines(self, path: str, store: BlobStore) -> FollowedLog:
        """Leave out what a worker has logged before it became the main one.

        Its predecessor has logged the same events. If both have written the same bytes, as on a shared
        host, nothing is skipped, and the predecessor's last seconds are not lost.
        """
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            offset = 0
            if _common_length(file, self.inherited, store) < min(
                status.st_size, self.inherited.size
            ):
                offset = _line_start(file, status.st_size)
            return self._replace(
                offset=offset, checksum=_checksum(file, offset), inode=status.st_ino
            )

    def read(self, path: str, store: BlobStore, *, is_open: bool) -> FollowedLog:
        """Add the new bytes of the file at ``path``. An open file's incomplete last line waits."""
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            version = self.version
            offset = self.offset
            end = status.st_size
            if is_open and not has_events(path):
                end = _line_start(file, end)
            if offset == 0 or _checksum(file, offset) != self.checksum:
                version = self.inherited
                offset = _common_length(file, version, store)
                if end <= offset < version.size:  # the file has only repeated lines so far
                    offset = 0
                    end = 0
                elif offset < version.size:
                    offset = _line_start(file, offset)
            # Taken first, so that the next call notices a rewrite during this one.
            checksum = _checksum(file, max(offset, end))
            for start in range(offset, end, BLOB_BYTES):
                content = os.pread(file.fileno(), min(BLOB_BYTES, end - start), start)
                version = store.extend(version, content)._replace(modified_ns=status.st_mtime_ns)
        version = version._replace(is_open=is_open)
        return FollowedLog(self.inherited, version, max(offset, end), checksum, status.st_ino)


def _checksum(file: BinaryIO, end: int) -> str:
    size = min(end, SAMPLE_BYTES)
    return content_hash(b"".join(os.pread(file.fileno(), size, at) for at in (0, end - size)))


def _line_start(file: BinaryIO, position: int) -> int:
    """Return the start of the line around ``position``, or ``position`` if that line is very long."""
    start = max(0, position - 16 * SAMPLE_BYTES)
    length = os.pread(file.fileno(), position - start, start).rfind(b"\n") + 1
    if length == 0 and start > 0:
        return position
    return start + length


def _common_length(file: BinaryIO, version: FileVersion, store: BlobStore) -> int:
    """Return the number of first bytes that a file has in common with ``version``."""
    for digest, start, size in version.layout():
        own = os.pread(file.fileno(), size, start)
        if content_hash(own) != digest:
            return start + common_length(own, store.read(digest))
    return version.size

"""Lists and reads the files of a followed folder or prefix, and decides when a file is finished.

All calls block. Nothing here ever changes, moves or deletes a user's file.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from blake3 import blake3

from nodes.builtin.data.following.config import FollowConfig
from nodes.builtin.data.paths import is_hidden, natural_order
from nodes.builtin.data.remote.mirror import find_remote_tables
from paramserver.base import LOG_FOLDERS, find_tables, open_file
from paramserver.checkpoint import STREAM_BYTES, Bucket, ObjectUrl
from paramserver.errors import StorageFailed
from paramserver.operating_system import files_being_written

MAX_LISTING_SHARE = 0.2
"""The largest share of the time to spend on listing a folder. Slow listings are made less often."""
MAX_LISTING_PAUSE = 60.0
"""The longest interval between two listings, in seconds, that `MAX_LISTING_SHARE` may cause."""
_LOG_NAMES = frozenset(LOG_FOLDERS.values())
_UNFINISHED = re.compile(
    r"^\.|^\+tmp$|\.(tmp|temp|part|partial|filepart|crdownload|inprogress|_COPYING_)$|_\$folder\$$"
)
"""Matches the names that Hadoop, Flink, Kafka Connect and tools for copying use while they write."""


class FileStamp(NamedTuple):
    """What a listing shows of a file: its size in bytes, and its time of modification or its ETag."""

    size: int
    tag: str


def _is_ignored(name: str) -> bool:
    return not name or is_hidden(name) or _UNFINISHED.search(name) is not None


def name_in(folder: Path, path: Path) -> str | None:
    """Return the name that a path or URL has below a folder or prefix, or None if it is elsewhere."""
    folder = folder.resolve()
    for real in (path.parent.resolve() / path.name, path.resolve()):  # a file may be a link
        if real.is_relative_to(folder):
            return "/".join(real.parts[len(folder.parts) :])
    return None


class Folder:
    """A folder or an object store's prefix. A file's name is its path below ``location``.

    The methods raise `ParamserverError` if the files cannot be listed or read at the moment.
    """

    def __init__(self, location: Path) -> None:
        self.location = location
        self._seen: set[str] = set()  # the paths or keys of the last listing that may show a table
        self._bucket = None
        self._prefix = ""
        if isinstance(location, ObjectUrl):
            self._bucket = Bucket(location.bucket)
            self._prefix = f"{location.key}/".lstrip("/")

    def list(self) -> dict[str, FileStamp]:
        """Return the files at any depth, except those whose names mark them as hidden or unfinished."""
        self._seen = set()
        if self._bucket is None:
            with _reading(self.location):
                return dict(_walk(str(self.location), "", self._seen))
        files = {}
        folders = {""}
        for item in self._bucket.list(self._prefix):
            self._seen.add(item.key)
            name = item.key[len(self._prefix) :]
            folders.update(map(str, PurePosixPath(name).parents))
            if not any(map(_is_ignored, name.split("/"))):
                files[name] = FileStamp(item.size, item.etag or item.modified)
        # Some tools create an empty object for each folder.
        return {name: stamp for name, stamp in files.items() if stamp.size or name not in folders}

    def find_table(self) -> tuple[Path, str] | None:
        """Return the root and the kind of a table around this folder, or else in its last listing."""
        if self._bucket is not None:
            tables = find_remote_tables(self._bucket, ObjectUrl(self.location), self._seen)
        else:
            tables = find_tables(path.resolve() for path in (self.location, *map(Path, self._seen)))
        return next(tables, None)

    def stamp(self, name: str) -> FileStamp | None:
        """Return a file's current stamp, or None if there is no such file."""
        if self._bucket is not None:
            item = self._bucket.head(self._prefix + name)
            return FileStamp(item.size, item.etag or item.modified) if item is not None else None
        with _reading(self.location / name), contextlib.suppress(FileNotFoundError):
            return _stamp((self.location / name).stat())
        return None

    def read(self, name: str, write: Callable[[bytes], object] | None = None) -> str:
        """Pass a file's content to ``write`` in pieces, and return its content hash."""
        hasher = blake3()
        for piece in self._pieces(name):
            hasher.update(piece)
            if write is not None:
                write(piece)
        return hasher.hexdigest()

    def _pieces(self, name: str) -> Iterator[bytes]:
        with _reading(self.location / name):
            if self._bucket is not None:
                yield from map(bytes, self._bucket.read(self._prefix + name))
                return
            with open_file(self.location / name) as file:
                yield from iter(partial(file.read, STREAM_BYTES), b"")


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = error.strerror or "no such object"
        raise StorageFailed(f"cannot read {error.filename or path}: {reason}") from None


def _stamp(status: os.stat_result) -> FileStamp:
    return FileStamp(status.st_size, str(status.st_mtime_ns))


def _walk(directory: str, prefix: str, logs: set[str]) -> Iterator[tuple[str, FileStamp]]:
    """Yield the files below a directory, and add the paths that may be a table's log to ``logs``.

    A link to a folder, such as "latest", is left out, because it would repeat files.
    """
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name in _LOG_NAMES:
                logs.add(entry.path)
            if _is_ignored(entry.name) or entry.name == "lost+found":
                continue
            with contextlib.suppress(FileNotFoundError):  # it was deleted during the listing
                if entry.is_dir(follow_symlinks=False):
                    yield from _walk(entry.path, f"{prefix}{entry.name}/", logs)
                elif entry.is_file():
                    yield prefix + entry.name, _stamp(entry.stat())


class Watcher:
    """Queues the files of a folder that are new or have changed, once they are finished.

    Files are queued in the order in which they are found, and those that are found together in the
    natural order of their names. A file counts as finished if it has not changed for `follow.settle`
    seconds, and no process is known to have it open for writing.

    Args:
        folder: The folder.
        config: The recipe's `follow` section.
        clock: Returns the time in seconds.

    Attributes:
        files: The files that the last listing has found.
    """

    def __init__(
        self, folder: Folder, config: FollowConfig, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.folder = folder
        self.config = config
        self._clock = clock
        self.files: dict[str, FileStamp] = {}
        self._unsettled: dict[str, float] = {}  # since when each file has had its stamp
        self._queue: dict[str, FileStamp] = {}
        self._next_listing = clock()

    def finished(self) -> Mapping[str, FileStamp]:
        """Return the queued files that are completely written, listing the folder again if it is time.

        The method raises `ParamserverError` if the folder cannot be listed at the moment.
        """
        if (started := self._clock()) >= self._next_listing:
            self._list()
            self._settle()
            pause = (self._clock() - started) / MAX_LISTING_SHARE
            self._next_listing = started + max(self.config.poll, min(pause, MAX_LISTING_PAUSE))
        return self._queue

    def remove(self, name: str) -> None:
        """Take a file off the queue. It is queued again only if it changes."""
        del self._queue[name]

    def forget(self, name: str) -> None:
        """Take a file off the queue, and treat it as new if a later listing finds it."""
        del self._queue[name], self.files[name]

    def _list(self) -> None:
        files = self.folder.list()
        if new := files.keys() - self.files.keys():
            # A listing is not atomic: it may find day-2 and miss day-1, which was added just before. A
            # second listing has all files that were added before those of the first.
            last = max(map(natural_order, new))
            files = self.folder.list()
            for name in files.keys() - self.files.keys() - new:
                if natural_order(name) > last:
                    del files[name]
        changed = {name for name, _ in files.items() ^ self.files.items()}
        now = self._clock()
        self.files = files
        for name in sorted(changed, key=natural_order):
            self._queue.pop(name, None)
            self._unsettled.pop(name, None)
            if name in files:
                self._unsettled[name] = now

    def _settle(self) -> None:
        names = list(self._unsettled)
        root = self.folder.location
        if not isinstance(root, ObjectUrl):  # an object appears only when it is complete
            latest = self._clock() - self.config.settle
            names = [name for name in names if self._unsettled[name] <= latest]
            writing = files_being_written() if names else set()
            names = [name for name in names if os.path.realpath(root / name) not in writing]
        for name in names:
            del self._unsettled[name]
            self._queue[name] = self.files[name]

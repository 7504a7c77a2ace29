"""Local copies of sources in object stores, so that every reader needs to know only files.

A copy is an entry of the data cache, named by a hash of the objects' keys and ETags. It is therefore
never stale, and is evicted like a prepared dataset.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from nodes.builtin.data.config import SOURCE_KEYS, DataConfig
from nodes.errors import DataError, InvalidRow
from nodes.run import REDRAW_INTERVAL, ProgressMeter
from paramserver.base import LOG_FOLDERS, content_hash, find_tables, replace_in_echo, table_refusal
from paramserver.checkpoint import Bucket, ObjectInfo, ObjectUrl, parse_location
from paramserver.errors import UserError
from paramserver.files import NESTED_SIZE_FILE, Cache
from paramserver.operating_system import sync_to_disk

MAX_DOWNLOADS = 8
_WILDCARD = re.compile(r"[*?\[]")
_LOG_FOLDER = re.compile(rf"(.*?/)??({'|'.join(map(re.escape, LOG_FOLDERS.values()))})(?=/)")


class Mirror:
    """Downloads the objects that a URL currently names into the local cache.

    The URL may name one object, all objects under a prefix, or all objects that match a glob pattern.

    Attributes:
        identity: A hash that changes whenever any of the objects changes.

    Raises:
        UserError: The URL names no objects, or access is denied.
        NotReady: The store is unreachable, or obstore is not installed.
    """

    def __init__(self, url: ObjectUrl) -> None:
        self._url = url
        self._bucket = Bucket(url.bucket)
        self._objects = self._find()
        if not self._objects:
            raise DataError(f"{url}: no such object, and none under or matching it")
        versions = [(item.key, item.size, item.etag or item.modified) for item in self._objects]
        self.identity = content_hash(json.dumps([url.bucket, versions]).encode())

    @contextlib.contextmanager
    def open(self) -> Iterator[Path]:
        """Download what the cache lacks, and yield the local path or pattern that stands for the URL.

        Within the context, notes and `DataError` messages name the URL instead of the copy.

        Raises:
            DataError: An object changed meanwhile.
            NotReady: The store is unreachable, or the disk is full.
        """
        cache = Cache.default()
        entry = cache.hold(self.identity)
        root = entry.path / "objects" / self._url.parts[1]
        try:
            with cache.writing():
                missing = [item for item in self._objects if _size(root / item.key) != item.size]
                if missing:
                    cache.make_room(sum(item.size for item in missing))
                    total = sum(item.size for item in self._objects)
                    (entry.path / NESTED_SIZE_FILE).write_text(str(total))
                    with cache.scratch() as scratch:
                        self._download(missing, root, scratch)
            with replace_in_echo(str(root), self._url.bucket):
                yield root / self._url.key
        except DataError as error:
            text = error.text.replace(str(root), self._url.bucket)
            problem = error.problem.replace(str(root), self._url.bucket)
            kind = InvalidRow if isinstance(error, InvalidRow) else DataError
            raise kind(text, problem=problem) from None
        finally:
            entry.release()

    def _find(self) -> list[ObjectInfo]:
        key = self._url.key
        exact = self._bucket.head(key) if key else None
        if exact is not None and exact.size:  # an empty object may only mark a folder
            return [exact]
        parts = self._url.parts[2:]
        fixed = next((i for i, part in enumerate(parts) if _WILDCARD.search(part)), len(parts))
        listed = list(self._bucket.list("/".join(parts[:fixed])))
        found = [item for item in listed if _matches(parts, item.key.split("/"))]
        folders = {str(parent) for item in found for parent in PurePosixPath(item.key).parents}
        files = [item for item in found if item.key not in folders]
        if len(files) > 1 or fixed == len(parts):
            prefix = ObjectUrl(*self._url.parts[: 2 + fixed])
            files = list({*files, *self._spark_logs(prefix, listed, folders)})
        for item in files:
            if {"", ".", ".."} & {*item.key.split("/")}:
                raise DataError(f"{self._url}: the key {item.key!r} is not a valid file name")
        return sorted(files) or ([exact] if exact is not None else [])

    def _spark_logs(
        self, prefix: ObjectUrl, listed: Sequence[ObjectInfo], folders: set[str]
    ) -> Iterator[ObjectInfo]:
        """Yield the files of the Spark logs that list the committed data files of ``folders``.

        A folder in any other table format raises `DataError`.
        """
        for root, kind in find_remote_tables(self._bucket, prefix, (item.key for item in listed)):
            if (ObjectUrl(root).key or ".") in folders:
                if kind != "Spark":
                    raise DataError(f"{self._url}: {table_refusal(root, kind)}")
                log = ObjectUrl(root, LOG_FOLDERS[kind])
                yield from (item for item in self._bucket.list(log.key) if item.size)

    def _download(self, objects: Sequence[ObjectInfo], root: Path, scratch: Path) -> None:
        stopped = threading.Event()
        lock = threading.Lock()
        received = 0

        def download(item: ObjectInfo) -> None:
            nonlocal received
            partial = scratch / secrets.token_hex(8)
            with partial.open("wb") as file:
                with contextlib.suppress(FileNotFoundError):
                    for piece in self._bucket.read(item.key, item.etag):
                        if stopped.is_set():
                            return
                        file.write(piece)
                        with lock:
                            received += len(piece)
                if file.tell() != item.size:
                    raise DataError(
                        f"{self._url.bucket}/{item.key}: changed while it was being read: run "
                        "again when it is complete"
                    )
                file.flush()
                sync_to_disk(file.fileno())  # later runs check only the size
            (root / item.key).parent.mkdir(parents=True, exist_ok=True)
            partial.replace(root / item.key)

        pool = ThreadPoolExecutor(MAX_DOWNLOADS, "download")
        megabytes = sum(item.size for item in objects) // 10**6
        try:
            with ProgressMeter(f"downloading {self._url}", megabytes, "MB") as progress:
                for future in [pool.submit(download, item) for item in objects]:
                    while wait((future,), REDRAW_INTERVAL).not_done:
                        progress.update(received // 10**6)
                    progress.update(received // 10**6)
                    future.result()
        finally:
            stopped.set()
            pool.shutdown(cancel_futures=True)


def find_remote_tables(
    bucket: Bucket, prefix: ObjectUrl, keys: Iterable[str]
) -> Iterator[tuple[Path, str]]:
    """Yield the root and the format of each table, such as a Delta table, that overlaps ``prefix``.

    Such a table contains ``prefix``, or has its log among the objects ``keys``; see `find_tables`.
    """

    def has_files(folder: Path, pattern: str) -> bool:
        key = ObjectUrl(folder).key
        with contextlib.suppress(UserError):  # a user may have access only below the prefix
            listed = bucket.list(key) if key else ()
            return any(fnmatchcase(item.key[len(key) + 1 :], pattern) for item in listed)
        return False

    logs = {match[0] for match in map(_LOG_FOLDER.match, keys) if match}
    return find_tables([prefix, *(ObjectUrl(prefix.bucket, log) for log in logs)], has_files)


@contextlib.contextmanager
def local_path(location: str | Path) -> Iterator[Path]:
    """Yield a local path from which ``location`` can be read.

    A URL of an object store is first downloaded to the data cache. A path is yielded unchanged.
    """
    try:
        path = parse_location(location)
    except ValueError as error:
        raise DataError(str(error)) from None
    with (
        Mirror(path).open()
        if isinstance(path, ObjectUrl)
        else contextlib.nullcontext(path) as local
    ):
        yield local


@contextlib.contextmanager
def local_sources(config: DataConfig) -> Iterator[DataConfig]:
    """Download the data URLs in ``config``, and yield a copy of it that names the local files."""
    with contextlib.ExitStack() as stack:
        urls = {
            key: url for key in SOURCE_KEYS if isinstance(url := getattr(config, key), ObjectUrl)
        }
        copies = {key: stack.enter_context(Mirror(url).open()) for key, url in urls.items()}
        yield config.model_copy(update=copies)


def _matches(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    """Return True if a key, or a folder that contains it, matches a glob; both are split at "/"."""
    if not pattern:
        return True
    if pattern[0] == "**":
        return any(_matches(pattern[1:], parts[skipped:]) for skipped in range(len(parts) + 1))
    if not parts or not (parts[0] == pattern[0] or fnmatchcase(parts[0], pattern[0])):
        return False
    return _matches(pattern[1:], parts[1:])


def _size(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return None

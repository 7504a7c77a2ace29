"""The size-bounded cache of datasets and project snapshots, shared by all of a user's processes.

    datasets/HASH/manifest.json       HASH is the manifest's content hash
    datasets/HASH/BLOCK.safetensors   BLOCK is the block's content hash
    datasets/HASH/KEY.json            the name of a source, and the notes from preparing it
    datasets/HASH/objects/            a copy of a source in an object store; HASH covers its ETags
    datasets/HASH/BLOB                a blob of a project's snapshot, or of the inputs of a run over SSH
    datasets/tmp-…/                   a preparation in progress, temporary files, or a working copy
    sources/KEY                       a link to that file; KEY is a hash of a source and its settings

A process holds a shared lock on each directory that it uses, and eviction needs an exclusive lock. The
kernel releases locks, so a killed process leaves nothing that cannot be evicted. Files are not synced
to disk, because checksums detect any damage from a power failure.

On an SSH host, a run's daemon, driver and workers keep its blobs in the same entry, and the daemon's
storage has hard links to them. A new entry takes the blobs of earlier ones as hard links too. The
host's disk thus holds each blob once, however many processes and runs use it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import secrets
import shutil
import time
import weakref
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from pydantic import ByteSize, TypeAdapter, ValidationError

from paramserver.base import content_hash
from paramserver.errors import ConfigurationError, NotReady
from paramserver.files.directory import BlobDirectory
from paramserver_kernels.device.cache import user_directory, write_atomic

DIRECTORY_VARIABLE = "PARAMSERVER_CACHE_DIR"
SIZE_VARIABLE = "PARAMSERVER_CACHE_SIZE"
ENTRY_VARIABLE = "_PARAMSERVER_CACHE_ENTRY"
LINKS_VARIABLE = "_PARAMSERVER_CACHE_LINKS"
DEFAULT_SIZE = 32 << 30
"""The default bound in bytes."""
MIN_FREE_BYTES = 1 << 30
"""Unused datasets are also evicted while the disk has less free space than this."""
TRIM_BYTES = 1 << 20
TRIM_INTERVAL = 60.0
"""Seconds between scans of the cache, as long as each addition is smaller than `TRIM_BYTES`."""
MAX_RESERVED_BYTES = 256 << 20
LOCK_TIMEOUT = 30.0
"""Seconds to wait for a directory that another process is evicting."""
TEMPORARY_PREFIX = "tmp-"
ENTRY_NAME = re.compile(rf"{TEMPORARY_PREFIX}[0-9a-f]{{16}}|[0-9a-f]{{64}}")
NESTED_SIZE_FILE = "nested-size"
"""The name of a file that records the total size of an entry's subdirectories.

Those subdirectories may have too many files to scan.
"""
_private: ContextVar[Path | None] = ContextVar("private", default=None)


@contextlib.contextmanager
def private_cache(directory: Path) -> Iterator[None]:
    """Use ``directory`` instead of this machine's cache, within this context of the calling thread."""
    token = _private.set(directory)
    try:
        yield
    finally:
        _private.reset(token)


def run_variables(submission: str, links: Path) -> dict[str, str]:
    """Return the environment that sets `Cache.run_entry` and `Cache.links` for a run's processes."""
    entry = content_hash(f"inputs of {submission}".encode())
    return {ENTRY_VARIABLE: entry, LINKS_VARIABLE: str(links)}


class EntryLock:
    """A lock that keeps one directory of the cache from being evicted.

    The lock is held until `release` is called, or until this object is garbage collected.

    Attributes:
        path: The directory, which is created if necessary.

    Raises:
        OSError: The directory cannot be created or locked.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        deadline = time.monotonic() + LOCK_TIMEOUT
        while True:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)  # the cache may be in /tmp
            with contextlib.suppress(FileNotFoundError):
                if (descriptor := _lock(path, fcntl.LOCK_SH)) is not None:
                    break
            if time.monotonic() > deadline:
                raise OSError(errno.EBUSY, f"another process keeps {path.name} locked")
            time.sleep(0.01)
        self._close = weakref.finalize(self, os.close, descriptor)
        with contextlib.suppress(OSError):
            os.utime(path)  # the time of last use

    def release(self) -> None:
        """Release the lock on this cache directory, so that the cache may delete it to free space."""
        self._close()


@dataclass(frozen=True)
class Cache:
    """The cache of prepared datasets. The least recently used ones are evicted first.

    Attributes:
        directory: The cache's directory.
        limit: The cache's maximum size in bytes. It is exceeded only if the datasets that are in use do
            not fit.
        run_entry: In the processes of a run over SSH, the name of the entry for that run's blobs.
        links: In those processes, a folder that gets a symbolic link to each entry that they hold.
            ``paramserver runs delete`` finds the run's data by these links.
    """

    directory: Path
    limit: int = DEFAULT_SIZE
    run_entry: str | None = None
    links: str | None = None

    @staticmethod
    def default() -> Cache:
        """Return this machine's cache, as set by `DIRECTORY_VARIABLE` and `SIZE_VARIABLE`.

        Raises:
            ConfigurationError: The size is invalid.
            NoWritableDirectory: No directory is set, and the default ones are not writable.
        """
        directory = _private.get() or os.environ.get(DIRECTORY_VARIABLE)
        size = os.environ.get(SIZE_VARIABLE)
        try:
            limit = int(TypeAdapter(ByteSize).validate_python(size)) if size else DEFAULT_SIZE
        except ValidationError:
            raise ConfigurationError(
                f"{SIZE_VARIABLE}: must be a size such as 50GB, not {size!r}"
            ) from None
        path = Path(directory or user_directory("cache", "data")).expanduser().absolute()
        return Cache(path, limit, os.environ.get(ENTRY_VARIABLE), os.environ.get(LINKS_VARIABLE))

    def path(self, digest: str) -> Path:
        """Return the directory of the dataset whose manifest has this hash; it may not exist."""
        return self.directory / "datasets" / digest

    def hold(self, digest: str) -> EntryLock:
        """Create a dataset's directory if necessary, and protect it from eviction.

        The protection lasts until the returned lock is released or garbage collected, so keep the lock
        for as long as the dataset is in use.

        Raises:
            NotReady: The cache is not writable.
        """
        path = self.path(digest)
        with self.writing():
            if self.links is not None:
                os.makedirs(self.links, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    Path(self.links, content_hash(bytes(path))).symlink_to(path)
            return EntryLock(path)

    def discard(self, digest: str) -> None:
        """Delete a directory of the cache, unless a process holds it."""
        _evict(self.path(digest))

    @contextlib.contextmanager
    def scratch(self) -> Iterator[Path]:
        """Provide an empty directory for large temporary files, and delete it afterward.

        Raises:
            NotReady: The cache is not writable.
        """
        entry = self.hold(TEMPORARY_PREFIX + secrets.token_hex(8))
        try:
            yield entry.path
        finally:
            shutil.rmtree(entry.path, ignore_errors=True)
            entry.release()

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Wrap writes to the cache, raising `NotReady` for an `OSError` such as a full disk."""
        try:
            yield
        except OSError as error:
            raise NotReady(
                f"cannot write to the data cache {self.directory}: {error.strerror or error}: free "
                f"some disk space, or set {DIRECTORY_VARIABLE} to another directory"
            ) from None

    def recall(self, key: str) -> tuple[str, bytes] | None:
        """Look up the prepared dataset that `remember` recorded for the data source ``key``.

        The result is the dataset's hash and the bytes that were stored with it, or None if there is no
        record.
        """
        try:
            path = (self.directory / "sources" / key).resolve()
            return path.parent.name, path.read_bytes()
        except OSError:
            return None

    def remember(self, key: str, digest: str, record: bytes) -> None:
        """Record that the source with this key was prepared as the dataset ``digest``.

        The caller must hold that dataset. Write errors are ignored, because a missing record only means
        that the source is prepared again.
        """
        link = self.directory / "sources" / key
        path = self.path(digest) / f"{key}.json"
        with contextlib.suppress(OSError):
            write_atomic(path, record)
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(".." / path.relative_to(self.directory))

    def make_room(self, needed: int) -> bool:
        """Evict unused datasets, and the files of killed processes, until ``needed`` bytes fit.

        Returns:
            False if the datasets that are in use leave no room.
        """
        stamp = self.directory / "trimmed"
        now = time.time()
        excess = 0
        with contextlib.suppress(OSError):
            recent = 0 <= now - stamp.stat().st_mtime < TRIM_INTERVAL
            if recent and needed < min(TRIM_BYTES, self.limit >> 10):
                return True
        with contextlib.suppress(OSError):
            entries = [(last_use, path, _size_of(path)) for last_use, path in self.entries()]
            used = sum(size for *_, size in entries)
            free = shutil.disk_usage(self.directory).free
            excess = needed + max(used - self.limit, MIN_FREE_BYTES - free)
            for last_use, path, size in entries:
                if (excess > 0 or not last_use) and _evict(path):
                    excess -= size
            stamp.touch()
            for link in (self.directory / "sources").iterdir():
                is_own = link.is_symlink() and link.readlink().parts[:2] == ("..", "datasets")
                if is_own and not link.exists():
                    link.unlink()
        return excess <= 0

    def entries(self) -> list[tuple[float, Path]]:
        """Return each directory's time of last use (0 if it is temporary) and path, oldest first."""
        entries = []
        for path in (self.directory / "datasets").iterdir():
            if not ENTRY_NAME.fullmatch(path.name):
                continue  # not ours: the user may have chosen a directory with other files
            temporary = path.name.startswith(TEMPORARY_PREFIX)
            with contextlib.suppress(OSError):
                entries.append((0.0 if temporary else path.stat().st_mtime, path))
        return sorted(entries)


class CachedBlobs(BlobDirectory):
    """The blobs in the entry ``name`` of ``cache``, which is held for as long as this object exists.

    Raises:
        NotReady: The cache is not writable.
    """

    def __init__(self, cache: Cache, name: str) -> None:
        self._cache = cache
        self._entry = cache.hold(name)
        super().__init__(self._entry.path)

    def reuse(self, sizes: Mapping[str, int]) -> None:
        """Take those of the blobs, given as sizes by digest, that another entry of the cache has."""
        for digest, size in sizes.items():
            if digest in self._elsewhere:
                self.adopt(self._elsewhere[digest], {digest: size})

    @cached_property
    def _elsewhere(self) -> dict[str, BlobDirectory]:
        """For each file of the cache, the most recently used entry that has it."""
        found: dict[str, BlobDirectory] = {}
        for _, path in self._cache.entries():
            with contextlib.suppress(OSError):  # it has just been evicted
                found.update(dict.fromkeys(os.listdir(path), BlobDirectory(path)))
        return found

    def trim(self) -> None:
        """Evict other entries while the cache is too large. Call `reuse` first."""
        self._cache.make_room(TRIM_BYTES)  # a smaller amount might not cause a scan


class Reservation:
    """Makes room in the cache for data that arrives in pieces.

    Making room scans the whole cache, so a reservation asks for more than the next piece needs.
    """

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._added = 0
        self._room = 0
        self._fits = True

    def add(self, size: int) -> bool:
        """Make room for ``size`` more bytes; return False if there is none."""
        if size > self._room:
            self._room = size + min(self._added // 4, MAX_RESERVED_BYTES)
            self._fits = self._cache.make_room(self._room)
        self._added += size
        self._room -= size
        return self._fits


def _size_of(entry: Path) -> int:
    """Return the bytes in a directory of the cache, which another process may be changing."""
    size = 0
    with contextlib.suppress(OSError, ValueError):
        size = int((entry / NESTED_SIZE_FILE).read_text())
    with contextlib.suppress(OSError), os.scandir(entry) as files:
        for file in files:
            with contextlib.suppress(OSError):
                size += file.stat().st_size
    return size


def _lock(path: Path, kind: int) -> int | None:
    """Lock a directory without waiting, and return the descriptor that holds the lock.

    The result is None if another process holds a conflicting lock, or has just evicted the directory.
    """
    # A file is locked instead of the directory, which NFS cannot open for writing.
    descriptor = os.open(path / "lock", os.O_RDWR | os.O_CREAT, 0o666)
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), (path / "lock").stat()):
            return descriptor
    except BlockingIOError, FileNotFoundError:
        pass
    except BaseException:
        os.close(descriptor)
        raise
    os.close(descriptor)
    return None


def _evict(path: Path) -> bool:
    """Delete a directory unless it is in use; return True if it was deleted."""
    # It is renamed first, so that a process that wants it need not wait for the deletion.
    doomed = path.with_name(TEMPORARY_PREFIX + secrets.token_hex(8))
    try:
        descriptor = _lock(path, fcntl.LOCK_EX)
        if descriptor is None:
            return False
        try:
            path.rename(doomed)
        finally:
            os.close(descriptor)
    except OSError:
        return False
    shutil.rmtree(doomed, ignore_errors=True)
    return True

"""Stores files durably by key, in a shared folder or under a prefix of an object store."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import secrets
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO

from paramserver.base import StoredFormat, content_hash, open_file, writers_mode
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import ParamserverError, StorageFailed, storage_error
from paramserver.operating_system import sync_to_disk

Content = bytes | bytearray | memoryview
OnProgress = Callable[[int], None]

STORAGE_FORMAT = StoredFormat("paramserver-storage", version=1, oldest=1)
MARKER = "paramserver.storage"
"""The file in the root of an initialized storage that holds the storage's ID."""
MAX_MARKER_BYTES = 256
"""The most bytes that are read from the `MARKER` file."""
PART_BYTES = 16 << 20
"""The size of each part of a multipart upload, unless the file would exceed `MAX_PARTS`."""
MAX_PARTS = 9000
"""The number of parts beyond which a multipart upload uses larger parts instead of more."""
TRANSFERS = 4
"""The number of parts of a multipart upload that are in memory at a time."""
PART_TIMEOUT = timedelta(seconds=120)
"""The time allowed for sending one part and receiving the reply.

It is long because the client cannot observe progress within a request.
"""
_UNSUPPORTED = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM}
"""The ways in which file systems say that they lack an operation."""


def _ignore(size: int) -> None:
    pass


class Directory(ABC):
    """Files that several machines share. A key is a relative path with ``/`` as the separator.

    A write is atomic, and durable once it returns. All methods block, and are thread-safe. They raise
    `StorageFailed` if the storage is full or unreachable, or denies access.

    Attributes:
        location: The path or URL, for messages.
        identity: The ID of the initialized storage that contains this directory, or None.
        prefix: This directory's key in `root`; empty for the root itself.
    """

    location: str
    identity: str | None = None
    prefix = ""

    @abstractmethod
    def write(self, key: str, *parts: Content) -> None:
        """Create or replace a file with the concatenation of ``parts``."""

    @abstractmethod
    def create(self, key: str, content: bytes) -> bool:
        """Write a file unless it exists; return True if this call wrote it."""

    @abstractmethod
    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """Return at most ``limit`` bytes of a file from ``offset`` on, or None if there is no file."""

    @abstractmethod
    def list(self, prefix: str) -> dict[str, int]:
        """Return the size in bytes of each file under a folder, at any depth, by its whole key."""

    @abstractmethod
    def delete(self, keys: Sequence[str]) -> None:
        """Delete files; some may be gone already."""

    def write_file(self, key: str, source: Path, on_progress: OnProgress = _ignore) -> None:
        """Create or replace a file with the content of a local file.

        Args:
            key: The file to write.
            source: A file that its owner never modifies in place, because it may be hard-linked.
            on_progress: Receives the number of bytes that were transferred since its last call.

        Raises:
            FileNotFoundError: ``source`` does not exist.
        """
        content = source.read_bytes()
        self.write(key, content)
        on_progress(len(content))

    def link(self, key: str, new: str) -> None:
        """Give a file a second key, which need not survive a crash; or raise `FileNotFoundError`."""
        content = self.read(key, sys.maxsize)
        if content is None:
            raise FileNotFoundError(key)
        self.write(new, content)

    def sub(self, prefix: str) -> Directory:
        """Return a view of the folder ``prefix``, which need not exist yet."""
        return Subdirectory(self, prefix)

    @property
    def root(self) -> Directory:
        """The directory that `prefix` is relative to: the root of the storage, if this is in one."""
        return self

    def check(self) -> None:
        """Check that files can be created and deleted. A full disk passes: it can still be read."""
        key = f".probe-{secrets.token_hex(8)}"
        try:
            self.create(key, b"")
            self.delete([key])
        except StorageFailed as error:
            raise StorageFailed(f"cluster.storage: {error}") from None


class Subdirectory(Directory):
    """A folder of another directory, which may be the root of an initialized storage.

    A file system that is not mounted looks like an empty folder, and accepts writes. The view of a
    storage therefore checks the marker file, which holds the storage's ID, before it changes anything,
    and after each result from which a caller could conclude that a file is absent. A dropped or swapped
    mount then raises `StorageFailed` until the right one is back.

    Args:
        base: The directory that holds the files.
        prefix: The folder's key in ``base``.
        identity: The ID that the marker of ``base`` must have, or None to check nothing.
    """

    def __init__(self, base: Directory, prefix: str, identity: str | None = None) -> None:
        self._base = base
        self.prefix = prefix
        self._expected = identity
        self.identity = identity or base.identity
        self.location = _join(base.location, prefix)

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        self._verify()
        self._base.write(_join(self.prefix, key), *parts)

    def write_file(self, key: str, source: Path, on_progress: OnProgress = _ignore) -> None:
        """See `Directory.write_file`."""
        self._verify()
        self._base.write_file(_join(self.prefix, key), source, on_progress)

    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`."""
        self._verify()
        created = self._base.create(_join(self.prefix, key), content)
        self._verify()
        return created

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        if (content := self._base.read(_join(self.prefix, key), limit, offset)) is None:
            self._verify()
        return content

    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        sizes = self._base.list(_join(self.prefix, prefix))
        self._verify()
        return {key.removeprefix(f"{self.prefix}/"): size for key, size in sizes.items()}

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        self._verify()
        self._base.delete([_join(self.prefix, key) for key in keys])

    def sub(self, prefix: str) -> Directory:
        """See `Directory.sub`."""
        return Subdirectory(self._base, _join(self.prefix, prefix), self._expected)

    @property
    def root(self) -> Directory:
        """See `Directory.root`."""
        return Subdirectory(self._base, "", self._expected)

    def _verify(self) -> None:
        if self._expected and self._base.read(MARKER, MAX_MARKER_BYTES) != marker(self._expected):
            raise StorageFailed(
                f"{self._base.location} is no longer storage {self.identity}: it is not mounted, "
                f"another storage is mounted there, or its file {MARKER} is damaged"
            )


def marker(identity: str, tag: str = STORAGE_FORMAT.tag) -> bytes:
    """Return the content of a storage's marker: the format's version, the ID and a checksum."""
    line = f"{tag} {identity}".encode()
    return line + f" {content_hash(line)}\n".encode()


def _join(*keys: str) -> str:
    return "/".join(filter(None, keys))


def open_directory(location: Path, *, needs_links: bool = True) -> Directory:
    """Return the directory at a path or an `ObjectUrl`, without accessing it.

    `LocalDirectory` describes ``needs_links``.

    Raises:
        NotReady: It is in an object store, and obstore is not installed.
    """
    if isinstance(location, ObjectUrl):
        return BucketDirectory(location)
    return LocalDirectory(location, needs_links=needs_links)


class LocalDirectory(Directory):
    """A folder of a file system.

    It never creates ``root``, which may be on a file system that is not mounted. While ``root`` is
    missing, every method raises `StorageFailed`. An initialized storage holds users' data and tables,
    so its folders admit only those who may write to ``root``.

    Args:
        root: The folder.
        needs_links: False to accept a file system without hard links, such as gcsfuse, SMB or exFAT.
            There, `create` first makes an empty file, and then replaces it atomically. Still only one
            caller creates the file, but a reader may find it empty, and a crash may leave it so.
    """

    def __init__(self, root: Path, *, needs_links: bool = True) -> None:
        self._root = root
        self._needs_links = needs_links
        self.location = str(root)

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        with self._staged(key, lambda new: _write_synced(new, parts)) as (staged, path):
            staged.replace(path)

    def write_file(self, key: str, source: Path, on_progress: OnProgress = _ignore) -> None:
        """See `Directory.write_file`."""

        def link_or_copy(new: Path) -> None:
            try:
                os.link(source.resolve(), new)
            except OSError:  # another file system, or one without hard links
                _write_synced(new, _pieces(file, PART_BYTES, on_progress))
            else:
                sync_to_disk(file.fileno())
                on_progress(new.stat().st_size)

        with source.open("rb") as file, self._staged(key, link_or_copy) as (staged, path):
            staged.replace(path)

    def link(self, key: str, new: str) -> None:
        """See `Directory.link`."""
        try:
            os.link(self._root / key, self._root / new)
        except OSError:  # the folder does not exist yet, or the file system has no hard links
            self.write_file(new, self._root / key)

    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`."""
        with self._staged(key, lambda new: _write_synced(new, [content])) as (staged, path):
            try:
                os.link(staged, path)
            except FileExistsError:
                return staged.samefile(path)  # NFS may have repeated the request
            except OSError as error:
                if not self._needs_links:  # a fault other than the lack of links will happen again
                    return _claim_and_replace(staged, path)
                if error.errno not in _UNSUPPORTED:
                    raise
                reason = f"{error.strerror}: a storage needs a file system with hard links"
                raise OSError(error.errno, reason) from None
        return True

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        path = self._root / key
        with (
            self._errors("read", key),
            contextlib.suppress(FileNotFoundError),
            open_file(path) as file,
        ):
            size = file.seek(0, os.SEEK_END)  # by now, the path may lead to a newer file
            file.seek(offset)
            return file.read(min(limit, size))
        return None

    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        sizes: dict[str, int] = {}
        with self._errors("list", prefix), contextlib.suppress(FileNotFoundError):
            for entry in sorted(os.scandir(self._root / prefix), key=lambda entry: entry.name):
                key = f"{prefix}/{entry.name}" if prefix else entry.name
                with contextlib.suppress(FileNotFoundError):
                    sizes |= self.list(key) if entry.is_dir() else {key: entry.stat().st_size}
        return sizes

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`. Folders that become empty are removed too."""
        with self._errors("delete", keys[0] if keys else ""):
            for key in keys:
                (self._root / key).unlink(missing_ok=True)
        for folder in sorted({up for key in keys for up in Path(key).parents[:-1]}, reverse=True):
            with contextlib.suppress(OSError):
                (self._root / folder).rmdir()

    @contextlib.contextmanager
    def _staged(self, key: str, write: Callable[[Path], None]) -> Iterator[tuple[Path, Path]]:
        """Let ``write`` make a synced temporary file; yield its path and the final path of ``key``.

        The caller renames or links the file to the final path. The temporary file is deleted afterward.
        """
        path = self._root / key
        staged = path.with_name(f"{path.name}.{secrets.token_hex(8)}.part")

        def stage() -> None:
            for folder in [self._root / up for up in reversed(Path(key).parents[:-1])]:
                if not folder.is_dir():
                    is_storage = (self._root / MARKER).exists()
                    folder.mkdir(writers_mode(self._root) if is_storage else 0o777, exist_ok=True)
                    sync_folder(folder.parent)
            write(staged)

        with self._errors("write", key):
            try:
                try:
                    stage()
                except FileNotFoundError:  # `delete` removed the folder while it was empty
                    stage()
                yield staged, path
                sync_folder(path.parent)
            finally:
                with contextlib.suppress(OSError):
                    staged.unlink()

    @contextlib.contextmanager
    def _errors(self, verb: str, key: str) -> Iterator[None]:
        try:
            yield
            self._root.stat()  # without the root, a missing file says nothing
        except OSError as error:
            reason = error.strerror or error
            if isinstance(error, FileNotFoundError) and not os.path.exists(self._root):
                reason = f"{self._root} is missing, or not mounted"
            raise storage_error(f"cannot {verb} {self._root / key}: {reason}", error) from None


def _claim_and_replace(staged: Path, path: Path) -> bool:
    """Rename ``staged`` to ``path`` unless that exists; return True if this call created it."""
    try:
        path.open("xb").close()
    except FileExistsError:
        return False
    try:
        staged.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            path.unlink()
        raise
    return True


def _write_synced(path: Path, parts: Iterable[Content]) -> None:
    with path.open("xb") as file:
        file.writelines(parts)
        file.flush()
        sync_to_disk(file.fileno())


def _pieces(file: BinaryIO, size: int, on_progress: OnProgress) -> Iterator[bytes]:
    while piece := file.read(size):
        on_progress(len(piece))
        yield piece


def sync_folder(path: Path) -> None:
    """Make the names in a folder durable, if its file system can."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_to_disk(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:  # SMB and some FUSE file systems cannot sync a folder
            raise
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _bucket_errors() -> Iterator[None]:
    try:
        yield
    except ParamserverError as error:
        raise StorageFailed(str(error)) from None


class BucketDirectory(Directory):
    """The objects under a prefix of a bucket, which must support conditional writes."""

    def __init__(self, url: ObjectUrl) -> None:
        self._bucket = Bucket(url.bucket)
        self._prefix = f"{url.key}/" if url.key else ""
        self.location = str(url)

    @functools.cached_property
    def _uploads(self) -> Bucket:
        """A client that waits long enough for a large request on a slow uplink."""
        return Bucket(self._bucket.url, retries=2, idle_timeout=PART_TIMEOUT)

    @_bucket_errors()
    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        self._uploads.write(self._prefix + key, b"".join(parts))

    @_bucket_errors()
    def write_file(self, key: str, source: Path, on_progress: OnProgress = _ignore) -> None:
        """See `Directory.write_file`."""
        if (size := source.stat().st_size) <= PART_BYTES:
            return super().write_file(key, source, on_progress)
        step = max(PART_BYTES, size // MAX_PARTS)
        with source.open("rb") as file:
            pieces = _pieces(file, step, on_progress)
            return self._uploads.write_stream(self._prefix + key, pieces, step, TRANSFERS)

    @_bucket_errors()
    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`. After a lost reply it may return False although it wrote."""
        return self._bucket.create(self._prefix + key, content)

    @_bucket_errors()
    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        pieces = []
        size = 0
        span = (offset, offset + max(limit, 1)) if offset else None
        try:
            for piece in self._bucket.read(self._prefix + key, span=span):
                pieces.append(piece[: limit - size])
                if (size := size + len(piece)) >= limit:
                    break
        except FileNotFoundError:
            return None
        return b"".join(pieces)

    @_bucket_errors()
    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        objects = self._bucket.list(self._prefix + prefix)
        return {item.key.removeprefix(self._prefix): item.size for item in objects}

    @_bucket_errors()
    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        self._bucket.delete([self._prefix + key for key in keys])

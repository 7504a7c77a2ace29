"""Stores files durably by key, in a shared folder or under a prefix of an object store."""

from __future__ import annotations

import contextlib
import os
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path

from paramserver.base import open_file
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl, parse_location
from paramserver.config import ClusterConfig, expand_path
from paramserver.errors import ConfigurationError, ParamserverError, StorageFailed

Content = bytes | bytearray | memoryview


class Directory(ABC):
    """Files that several machines share. A key is a relative path with ``/`` as the separator.

    A write is atomic, and durable once it returns. All methods block, and are thread-safe. They raise
    `StorageFailed` if the storage is full or unreachable, or denies access.

    Attributes:
        location: The path or URL, for messages.
    """

    location: str

    @abstractmethod
    def write(self, key: str, *parts: Content) -> None:
        """Create or replace a file with the concatenation of ``parts``."""

    @abstractmethod
    def create(self, key: str, content: bytes) -> bool:
        """Write a file unless it exists; return True if this call wrote it."""

    @abstractmethod
    def read(self, key: str, limit: int) -> bytes | None:
        """Return at most the first ``limit`` bytes of a file, or None if there is no such file."""

    @abstractmethod
    def list(self, prefix: str) -> dict[str, int]:
        """Return the size in bytes of each file under a folder, at any depth, by its whole key."""

    @abstractmethod
    def delete(self, keys: Sequence[str]) -> None:
        """Delete files; some may be gone already."""

    def check(self) -> None:
        """Check that files can be created and deleted. A full disk passes: it can still be read."""
        key = f".probe-{secrets.token_hex(8)}"
        try:
            self.create(key, b"")
            self.delete([key])
        except StorageFailed as error:
            raise StorageFailed(f"cluster.storage: {error}") from None


def open_storage(cluster: ClusterConfig) -> Directory | None:
    """Return the cluster's own directory in ``cluster.storage``, or None if that is not set.

    Raises:
        ConfigurationError: The location is invalid.
        NotReady: It is in an object store, and obstore is not installed.
    """
    if cluster.storage is None:
        return None
    try:
        location = parse_location(cluster.storage)
        if isinstance(location, ObjectUrl):
            return BucketDirectory(location / cluster.name)
        if "://" in cluster.storage:
            raise ValueError(
                f"{cluster.storage} is neither a folder nor a URL like s3://BUCKET/KEY"
            )
        return LocalDirectory(expand_path(location).absolute() / cluster.name)
    except ValueError as error:
        raise ConfigurationError(f"cluster.storage: {error}") from None


class LocalDirectory(Directory):
    """A folder of a file system that supports hard links, such as NFS. It is created on demand."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.location = str(root)

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        with self._staged(key, parts) as (staged, path):
            staged.replace(path)

    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`."""
        with self._staged(key, [content]) as (staged, path):
            try:
                os.link(staged, path)
            except FileExistsError:
                return staged.samefile(path)  # NFS may have repeated the request
        return True

    def read(self, key: str, limit: int) -> bytes | None:
        """See `Directory.read`."""
        path = self._root / key
        with self._errors("read", key), contextlib.suppress(FileNotFoundError):
            size = path.stat().st_size
            with open_file(path) as file:
                return file.read(min(limit, size))
        return None

    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        sizes: dict[str, int] = {}
        with self._errors("list", prefix), contextlib.suppress(FileNotFoundError):
            for name in sorted(os.listdir(self._root / prefix)):
                key = f"{prefix}/{name}" if prefix else name
                with contextlib.suppress(FileNotFoundError):
                    path = self._root / key
                    sizes |= self.list(key) if path.is_dir() else {key: path.stat().st_size}
        return sizes

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`. Folders that become empty are removed too."""
        for key in keys:
            with self._errors("delete", key):
                (self._root / key).unlink(missing_ok=True)
        for folder in sorted({up for key in keys for up in Path(key).parents[:-1]}, reverse=True):
            with contextlib.suppress(OSError):
                (self._root / folder).rmdir()

    @contextlib.contextmanager
    def _staged(self, key: str, parts: Sequence[Content]) -> Iterator[tuple[Path, Path]]:
        """Write ``parts`` to a synced temporary file; yield its path and the final path of ``key``.

        The caller renames or links the file to the final path. The temporary file is deleted afterward.
        """
        path = self._root / key
        staged = path.with_name(f"{path.name}.{secrets.token_hex(8)}.part")
        with self._errors("write", key):
            try:
                try:
                    _write_synced(staged, parts)
                except FileNotFoundError:  # `delete` removed the folder while it was empty
                    _write_synced(staged, parts)
                yield staged, path
                _sync_folder(path.parent)
            finally:
                with contextlib.suppress(OSError):
                    staged.unlink()

    @contextlib.contextmanager
    def _errors(self, verb: str, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageFailed(
                f"cannot {verb} {self._root / key}: {error.strerror or error}"
            ) from None


def _write_synced(path: Path, parts: Sequence[Content]) -> None:
    for folder in reversed([parent for parent in path.parents if not parent.is_dir()]):
        folder.mkdir(exist_ok=True)
        _sync_folder(folder.parent)
    with path.open("xb") as file:
        file.writelines(parts)
        file.flush()
        os.fsync(file.fileno())


def _sync_folder(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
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
        self._prefix = f"{url.key}/"
        self.location = str(url)

    @_bucket_errors()
    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        self._bucket.write(self._prefix + key, b"".join(parts))

    @_bucket_errors()
    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`. After a lost reply it may return False although it wrote."""
        return self._bucket.write_if(self._prefix + key, content, None)

    @_bucket_errors()
    def read(self, key: str, limit: int) -> bytes | None:
        """See `Directory.read`."""
        pieces, size = [], 0
        try:
            for piece in self._bucket.read(self._prefix + key):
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

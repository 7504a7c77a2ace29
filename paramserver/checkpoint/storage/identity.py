"""Initializes a storage, and opens only storages that have been initialized.

A mount point whose file system is missing is an empty folder, just like a storage that has never been
used. A cluster that took one for the other would serve fresh weights under the name of a trained table,
and acknowledge checkpoints that are gone once the mount is back. So, like a database's data directory,
a storage is initialized once, by an operator. That writes a marker with a random ID, without which
nothing is opened; `paramserver.checkpoint.storage.directory.Subdirectory` then keeps checking it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path

from paramserver.checkpoint.storage.directory import (
    MARKER,
    MAX_MARKER_BYTES,
    STORAGE_FORMAT,
    Directory,
    Subdirectory,
    marker,
    open_directory,
)
from paramserver.checkpoint.storage.urls import ObjectUrl, parse_location
from paramserver.config import ClusterConfig, expand_path
from paramserver.errors import (
    ConfigurationError,
    NotReady,
    StorageFailed,
    UserError,
)

NO_STORAGE = ":memory:"
"""The value of ``cluster.storage`` with which a cluster stores nothing, not even by default."""


def init_storage(location: str | Path) -> tuple[Directory, bool]:
    """Initialize a folder or a URL as a storage by giving it an ID, unless it already has an ID.

    A missing folder is created, but its parent folder must exist.

    Returns:
        The storage's root, and whether this call initialized it.

    Raises:
        ConfigurationError: The location is invalid.
        StorageFailed: It cannot be written, or its marker is damaged.
    """
    path = _parse(str(location))
    if not isinstance(path, ObjectUrl):
        try:
            path.mkdir(exist_ok=True)
        except OSError as error:
            raise StorageFailed(
                f"cannot create {path}: {error.strerror}: is its file system mounted?"
            ) from None
    base = open_directory(path)
    created = _identify(base) is None and base.create(MARKER, marker(secrets.token_hex(8)))
    if (storage := _identify(base)) is None:
        raise StorageFailed(f"{path}/{MARKER} is damaged: put back a copy, or delete it and retry")
    return storage, created


def open_storage(cluster: ClusterConfig, default: str | None = None) -> Directory | None:
    """Return the cluster's own directory in ``cluster.storage`` or else in ``default``, if any.

    Raises:
        ConfigurationError: The location is invalid.
        StorageFailed: It is unreachable, not mounted or not initialized.
        UnsupportedFormat: A newer release has initialized it.
        NotReady: It is in an object store, and obstore is not installed.
    """
    location = cluster.storage or default
    if location is None or location == NO_STORAGE:
        return None
    path = _parse(location)
    is_missing = not isinstance(path, ObjectUrl) and not os.path.exists(path)
    storage = None if is_missing else _identify(open_directory(path))
    if storage is None:
        raise StorageFailed(
            f"cluster.storage: {path} has no valid {MARKER}: either it is not mounted, or it was "
            f"never initialized; only if it is new, run `paramserver storage init {path}`"
        )
    return storage.sub(cluster.name)


def find_storage(location: Path) -> Directory | None:
    """Return a folder or a URL as a directory of the initialized storage that contains it.

    The result is None if there is no such storage, or if looking for one fails.
    """
    is_url = isinstance(location, ObjectUrl)
    path = location if is_url else Path(os.path.realpath(location))
    with contextlib.suppress(NotReady, UserError):
        for root in [path, *path.parents[: -2 if is_url else None]]:  # a URL ends at its bucket
            if is_url or os.path.isdir(root):
                storage = _identify(open_directory(root))
                if storage:
                    return storage.sub("/".join(path.relative_to(root).parts))
    return None


def _identify(base: Directory) -> Directory | None:
    """Return ``base`` as the root of a storage, or None if its marker is missing or damaged."""
    content = base.read(MARKER, MAX_MARKER_BYTES) or b""
    words = content.decode(errors="replace").split()
    if len(words) < 2:
        return None
    tag, identity = words[:2]
    if content != marker(identity, tag):
        return None
    STORAGE_FORMAT.check(tag, f"{base.location}/{MARKER}")
    return Subdirectory(base, "", identity)


def _parse(location: str) -> Path:
    try:
        path = parse_location(location)
        if isinstance(path, ObjectUrl):
            return path
        if "://" in location:
            raise ValueError(f"{location} is neither a folder nor a URL like s3://BUCKET/KEY")
        return expand_path(path).absolute()
    except ValueError as error:
        raise ConfigurationError(f"cluster.storage: {error}") from None

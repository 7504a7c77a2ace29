"""The shared cache: a directory or an object store prefix from which workers fetch blocks.

    LOCATION/MANIFEST_HASH/HASH    the manifest and each block, named by its content hash

The shared cache only saves the driver's bandwidth. Everything that is read from it is verified, and if
a read fails, the driver serves the blocks.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from pathlib import Path

from nodes.builtin.data.blocks.store import BlockStore
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.base import content_hash, write_atomic, writers_mode
from paramserver.checkpoint import STREAM_BYTES, Bucket, ObjectUrl, parse_location
from paramserver.errors import NotReady, ParamserverError
from paramserver.training.blobs.messages import MAX_BLOB_SIZE

log = logging.getLogger(__name__)

MAX_UPLOADS = 4
RETRY_AFTER = 60.0
"""Seconds for which a worker bypasses a shared cache that has failed."""


class SharedCache:
    """Copies a dataset's blocks to and from storage that all hosts share, to relieve the driver.

    Args:
        location: ``cluster.shared_cache``.
        digest: The content hash of the dataset's manifest.
    """

    def __init__(self, location: str, digest: str) -> None:
        self._location = location
        self._digest = digest
        self._failed_at = -math.inf

    def publish(self, store: BlockStore) -> None:
        """Write the files of the dataset that are not there yet.

        Raises:
            UserError: The location is invalid, or access is denied.
            NotReady: The location is unreachable or full, or obstore is not installed.
        """
        try:
            present = self._sizes()
            sizes = {block.hash: block.size for block in store.manifest.blocks}
            sizes[store.digest] = len(store.read(store.digest))
            missing = [name for name, size in sizes.items() if present.get(name) != size]
            pool = ThreadPoolExecutor(MAX_UPLOADS, "upload")
            try:
                with ProgressMeter(
                    f"copying to {self._location}", len(missing), "blocks"
                ) as progress:
                    for _ in pool.map(lambda name: self._write(name, store.read(name)), missing):
                        progress.advance(1)
            finally:
                pool.shutdown(cancel_futures=True)
        except OSError as error:
            raise NotReady(f"{self._location}: {error.strerror or error}") from None

    def fetch(self, digest: str, on_progress: Callable[[int], None]) -> bytes | None:
        """Read and verify a manifest or block, or return None if the shared cache cannot provide it.

        Args:
            digest: The content hash of the manifest or block.
            on_progress: Called with the size of each piece that arrives.
        """
        if time.monotonic() < self._failed_at + RETRY_AFTER:
            return None
        content = bytearray()
        try:
            for piece in self._read(digest):
                if len(content) + len(piece) > MAX_BLOB_SIZE:
                    break
                content += piece
                on_progress(len(piece))
        except FileNotFoundError:
            return None
        except (OSError, ParamserverError) as error:
            self._failed_at = time.monotonic()
            log.warning("cannot use the shared cache, fetching from the driver: %s", error)
            return None
        if content_hash(content) != digest:
            log.warning("%s is damaged, fetching it from the driver", self._directory / digest)
            return None
        return bytes(content)

    @cached_property
    def _directory(self) -> Path:
        try:
            return parse_location(os.path.expanduser(self._location)) / self._digest
        except ValueError as error:
            raise DataError(f"cluster.shared_cache: {error}") from None

    @cached_property
    def _bucket(self) -> Bucket:
        assert isinstance(self._directory, ObjectUrl)
        return Bucket(self._directory.bucket, retries=1)

    def _sizes(self) -> dict[str, int]:
        directory = self._directory
        if isinstance(directory, ObjectUrl):
            return {Path(item.key).name: item.size for item in self._bucket.list(directory.key)}
        directory.parent.mkdir(parents=True, exist_ok=True)
        directory.mkdir(writers_mode(directory.parent), exist_ok=True)
        sizes = {}
        for path in directory.iterdir():
            with contextlib.suppress(FileNotFoundError):  # another driver's temporary file
                sizes[path.name] = path.stat().st_size
        return sizes

    def _read(self, name: str) -> Iterator[bytes | memoryview]:
        if isinstance(self._directory, ObjectUrl):
            yield from self._bucket.read(f"{self._directory.key}/{name}")
        elif (self._directory / name).is_file():  # opening a pipe would block
            with (self._directory / name).open("rb") as file:
                yield from iter(partial(file.read, STREAM_BYTES), b"")
        else:
            raise FileNotFoundError(name)

    def _write(self, name: str, content: bytes) -> None:
        if isinstance(self._directory, ObjectUrl):
            self._bucket.write(f"{self._directory.key}/{name}", content)
        else:
            write_atomic(self._directory / name, content)

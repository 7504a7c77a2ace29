"""Reads the blocks of one prepared dataset: verifies, maps, fetches and prefetches them."""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from pathlib import Path

import xxhash

from nodes.builtin.data.blocks.block import Block
from nodes.builtin.data.blocks.manifest import HASH_PATTERN, BlockInfo, DatasetManifest
from nodes.errors import DataError
from paramserver.base import content_hash
from paramserver.checkpoint import view_tensors
from paramserver.files import Cache, Reservation
from paramserver.operating_system import read_ahead
from paramserver_kernels.device.cache import write_atomic

MANIFEST_FILE = "manifest.json"
BLOCK_SUFFIX = ".safetensors"
MAX_OPEN_BLOCKS = 64
"""The number of blocks that stay mapped. Each takes a file descriptor."""
MIN_MAPPED_BYTES = 1 << 20
"""The size of the smallest block that is memory-mapped. Smaller blocks are read into memory."""

Fetch = Callable[[str], bytes]
"""Returns the block or manifest with a given content hash, or raises an error.

It blocks for a bounded time, and is called from several threads. Its result is not trusted.
"""


def checksum(content: bytes | mmap.mmap) -> str:
    """Return the checksum of a block file's content, with which damage to the file is detected."""
    return xxhash.xxh3_128(content).hexdigest()


class BlockStore:
    """The blocks of one dataset in the cache. They are not evicted while this object exists.

    No block is used before its checksum is verified. All methods are thread-safe.

    Args:
        cache: This machine's cache.
        digest: The content hash of the manifest.
        fetch: Provides the manifest and the blocks that are missing or damaged.

    Attributes:
        digest: The content hash of the manifest.
        manifest: The manifest.
        fetch: The ``fetch`` argument. The caller may replace it.

    Raises:
        DataError: The manifest is invalid, or is not available.
        NotReady: The cache is not writable.
    """

    def __init__(self, cache: Cache, digest: str, fetch: Fetch | None = None) -> None:
        if not re.fullmatch(HASH_PATTERN, digest):
            raise DataError(f"{digest!r:.80} is not the hash of a dataset's manifest")
        self.digest = digest
        self.fetch = fetch
        self._cache = cache
        self._room = Reservation(cache)
        self._entry = cache.hold(digest)
        self.manifest = DatasetManifest.from_bytes(self._read_manifest())
        self._infos = {info.hash: info for info in self.manifest.blocks}
        self._loading = {name: threading.Lock() for name in self._infos}
        self._verified: dict[str, tuple[int, int]] = {}
        self._lock = threading.Lock()  # guards the following
        self._open: OrderedDict[str, Block] = OrderedDict()
        self._wanted: deque[BlockInfo] = deque()
        self._prefetcher: threading.Thread | None = None

    def path(self, digest: str) -> Path:
        """Return the cache path of the manifest or data block whose content hash is ``digest``."""
        return self._entry.path / (
            MANIFEST_FILE if digest == self.digest else digest + BLOCK_SUFFIX
        )

    def __contains__(self, digest: str) -> bool:
        """Return True if ``digest`` is the hash of the manifest or of one of its blocks."""
        return digest == self.digest or digest in self._infos

    def read(self, digest: str) -> bytes:
        """Return the verified content of the manifest or of a block, to send it to another peer.

        Raises:
            DataError: The hash is not part of this dataset, or the file is not available.
        """
        if digest not in self:
            raise DataError(f"{digest!r:.80} is not a block of dataset {self.digest[:12]}")
        if digest == self.digest:
            return self._read_manifest()
        with self._loading[digest]:
            return self._content(self._infos[digest])[:]

    def block(self, info: BlockInfo) -> Block:
        """Return a block's examples, as read-only views of its file.

        Raises:
            DataError: The block is missing or damaged, and cannot be fetched.
        """
        with self._loading[info.hash]:
            with self._lock:
                if info.hash in self._open:
                    self._open.move_to_end(info.hash)
                    return self._open[info.hash]
            block = Block.from_tensors(view_tensors(self._content(info)), self.manifest)
            with self._lock:
                self._open[info.hash] = block
                if len(self._open) > MAX_OPEN_BLOCKS:
                    self._open.popitem(last=False)
            return block

    def is_complete(self, verify: bool) -> bool:
        """Return True if the files of all of the dataset's blocks exist and have the expected size.

        With ``verify``, their checksums must match too.
        """
        try:
            return all(
                self._map(info) is not None
                if verify
                else self.path(name).stat().st_size == info.size
                for name, info in self._infos.items()
            )
        except OSError:
            return False

    def prefetch(self, blocks: Iterable[BlockInfo]) -> None:
        """Load blocks in the background, replacing any earlier request that is still pending.

        The thread ends when they are loaded, or after `close`.
        """
        with self._lock:
            self._wanted = deque(info for info in blocks if info.hash not in self._open)
            if self._wanted and self._prefetcher is None:
                self._prefetcher = threading.Thread(
                    target=self._prefetch, name="prefetch", daemon=True
                )
                self._prefetcher.start()

    def close(self) -> None:
        """Stop prefetching, unmap the blocks, and allow the cache to evict them."""
        with self._lock:
            self._wanted.clear()
            self._open.clear()
        self._entry.release()

    def _prefetch(self) -> None:
        while True:
            with self._lock:
                if not self._wanted:
                    self._prefetcher = None
                    return
                info = self._wanted.popleft()
            try:
                self.block(info)
            except Exception:  # `block` retries on demand, and raises the error then
                with self._lock:
                    self._wanted.clear()

    def _read_manifest(self) -> bytes:
        with contextlib.suppress(OSError):
            content = self.path(self.digest).read_bytes()
            if content_hash(content) == self.digest:
                return content
        return self._restore(self.digest)

    def _content(self, info: BlockInfo) -> bytes | mmap.mmap:
        content = self._map(info)
        return content if content is not None else self._restore(info.hash)

    def _map(self, info: BlockInfo) -> bytes | mmap.mmap | None:
        """Return the content of a block's file, or None if the file is missing or damaged.

        A large file is memory-mapped instead of being read.
        """
        try:
            with self.path(info.hash).open("rb") as file:
                status = os.fstat(file.fileno())
                if status.st_size != info.size:
                    return None
                if info.size < MIN_MAPPED_BYTES:
                    small = file.read()
                    return small if checksum(small) == info.checksum else None
                read_ahead(file.fileno())
                content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except OSError:
            return None
        # Text is sampled from all blocks at once, so it would be verified again for every row. For
        # other data, verification is also what reads a block from disk ahead of its use.
        version = status.st_ino, status.st_ctime_ns
        if self.manifest.windows is None or self._verified.get(info.hash) != version:
            if checksum(content) != info.checksum:
                return None
            self._verified[info.hash] = version
        return content

    def _restore(self, digest: str) -> bytes:
        """Fetch a missing or damaged file, verify it, and store it if there is room.

        A file that does not fit is fetched again in the next epoch. Evicting this dataset's other
        blocks would gain nothing, because every epoch reads all of them.
        """
        path = self.path(digest)
        if self.fetch is None:
            with contextlib.suppress(OSError):
                path.unlink()  # so that the next run sees at once that it must prepare the data
            raise DataError(f"{path}: missing or damaged: run again to prepare the data anew")
        content = self.fetch(digest)
        if content_hash(content) != digest:
            raise DataError(f"block {digest[:12]} of the data arrived damaged: its hash differs")
        if self._cache.run_entry is not None:  # the host's daemon may have the file already
            with contextlib.suppress(OSError):
                os.link(self._cache.path(self._cache.run_entry) / digest, path)
                return content
        if self._room.add(len(content)):
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)  # the user may have deleted it
                write_atomic(path, content)
        return content

"""Decompression in bounded memory, and a limit that protects against decompression bombs."""

from __future__ import annotations

import mmap
from typing import IO

from paramserver.files import Cache

MAX_COMPRESSION_RATIO = 100
MIN_SIZE_LIMIT = 64 << 20
"""Bytes allowed at any compression ratio, because sorted labels compress extremely well."""
MAX_READ_BYTES = 64 << 20
"""The size of the largest array that is read into memory. Larger ones are mapped from a file."""
CHUNK_BYTES = 1 << 20


def read_bounded(file: IO[bytes], size: int) -> bytes | mmap.mmap:
    """Return the next ``size`` bytes of a stream, or fewer if it ends, in bounded memory.

    Raises:
        NotReady: There is no disk space for a temporary copy of a large stream.
    """
    if size <= MAX_READ_BYTES:
        return file.read(size)
    cache = Cache.default()
    cache.make_room(size)
    with cache.scratch() as directory:
        with cache.writing():
            copy = (directory / "decompressed").open("w+b")
        with copy:
            while chunk := file.read(min(size - copy.tell(), CHUNK_BYTES)):
                with cache.writing():
                    copy.write(chunk)
                    copy.flush()
            # The mapping outlives the file's name.
            return mmap.mmap(copy.fileno(), 0, access=mmap.ACCESS_READ) if copy.tell() else b""


def max_decompressed_size(compressed_size: int) -> int:
    """Return the most bytes that ``compressed_size`` bytes may decompress to."""
    return max(compressed_size * MAX_COMPRESSION_RATIO, MIN_SIZE_LIMIT)

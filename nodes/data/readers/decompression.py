"""A limit on decompressed size, as protection against decompression bombs."""

from __future__ import annotations

MAX_COMPRESSION_RATIO = 100
MIN_SIZE_LIMIT = 64 << 20
"""Bytes allowed at any compression ratio, because sorted labels compress extremely well."""


def max_decompressed_size(compressed_size: int) -> int:
    """Return the most bytes that ``compressed_size`` bytes may decompress to."""
    return max(compressed_size * MAX_COMPRESSION_RATIO, MIN_SIZE_LIMIT)

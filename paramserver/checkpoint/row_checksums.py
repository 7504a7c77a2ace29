"""The checksums of a sparse table in a file.

Each page of rows has its own checksum, so that a table is written and verified a block at a time.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt
import xxhash

from paramserver.config import KEY_BYTES, RowBlock

PAGE_BYTES = 8192


def page_rows(dim: int) -> int:
    """Return how many rows of ``dim`` weights form a page, the unit that has its own checksum."""
    return max(PAGE_BYTES // (KEY_BYTES + 4 * dim), 1)


def page_count(rows: int, dim: int) -> int:
    """Return the number of checksummed pages in a sparse table of shape [rows, dim]."""
    return -(-rows // page_rows(dim))


def dense_checksum(metadata: Mapping[str, str]) -> int | None:
    """Return a 64-bit hash of the dense weights' checksum in a model file's ``metadata``, or None.

    It is stored with the rows, to detect a file that has the dense weights of one model and the rows of
    another. That happens while ``scp`` overwrites a file, and each part would still match its own
    checksum.
    """
    checksum = metadata.get("checksum")
    return None if checksum is None else xxhash.xxh3_64_intdigest(checksum.encode(errors="replace"))


def page_checksums(block: RowBlock) -> npt.NDArray[np.uint64]:
    """Return the checksum of each page in ``block``, which must start at a page boundary."""
    keys, weights = block
    size = page_rows(block.values.shape[1])
    digest = xxhash.xxh3_64_intdigest
    pages = (slice(start, start + size) for start in range(0, len(keys), size))
    return np.array([digest(weights[p].data, digest(keys[p].data)) for p in pages], np.uint64)

"""Partitions a table into slices, the units of placement and replication."""

from __future__ import annotations

ITEMSIZE = 4
"""Bytes per element (float32)."""
ALIGNMENT = 128
"""Slice sizes are multiples of this many bytes."""
MIN_SLICE_BYTES = 4 * 1024
MAX_SLICE_BYTES = 4 * 1024 * 1024
TARGET_SLICES = 16
MAX_SLICES = 4096


def slice_bounds(size: int) -> tuple[int, ...]:
    """Partition a table of ``size`` elements into slices.

    A large enough table has at least 16 slices of 4 KiB to 4 MiB each; slices are larger only if
    there would be more than 4096. All slices but the last are multiples of 128 bytes.

    Returns:
        The boundaries in elements: slice ``i`` is ``[bounds[i], bounds[i + 1])``.

    Raises:
        ValueError: ``size`` is not positive.
    """
    if size <= 0:
        raise ValueError(f"a table needs at least one element, not {size}")
    total = size * ITEMSIZE
    slice_bytes = min(
        max(total // TARGET_SLICES // ALIGNMENT * ALIGNMENT, MIN_SLICE_BYTES), MAX_SLICE_BYTES
    )
    if total > MAX_SLICES * slice_bytes:
        slice_bytes = -(-total // (MAX_SLICES * ALIGNMENT)) * ALIGNMENT
    elements = slice_bytes // ITEMSIZE
    return (*range(0, size, elements), size)

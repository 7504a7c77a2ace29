"""The bounds of a table's slices."""

from __future__ import annotations

ITEMSIZE = 4
"""Bytes of an element, a float32."""
ALIGNMENT = 128
"""Bytes: slices are multiples of it."""
MIN_SLICE_BYTES = 4 * 1024
LARGEST = 4 * 1024 * 1024
"""Bytes of a slice."""
WANTED = 16
MOST = 4096
"""Slices of a table."""


def slice_bounds(size: int) -> tuple[int, ...]:
    """Divide a table of ``size`` elements into slices; return their bounds in elements.

    Slice ``i`` is ``[bounds[i], bounds[i + 1])``. There are at least 16 slices if the table is large
    enough, each of 4 KiB to 4 MiB (larger only if the table would need more than 4096). Each but the
    last is a multiple of 128 bytes.
    """
    if size <= 0:
        raise ValueError(f"a table needs at least one element, not {size}")
    total = size * ITEMSIZE
    step = min(max(total // WANTED // ALIGNMENT * ALIGNMENT, MIN_SLICE_BYTES), LARGEST)
    if total > MOST * step:
        step = -(-total // (MOST * ALIGNMENT)) * ALIGNMENT
    elements = step // ITEMSIZE
    return (*range(0, size, elements), size)

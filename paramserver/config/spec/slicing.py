"""Partitions a table into slices, the units of placement and replication."""

from __future__ import annotations

from functools import lru_cache

ITEMSIZE = 4
"""Bytes per element (float32)."""
ALIGNMENT = 128
"""Slice sizes are multiples of this many bytes."""
MIN_SLICE_BYTES = 4 * 1024
"""The lowest minimum slice size that a table can ask for."""
SLICE_OVERHEAD_BYTES = 250_000
"""The fixed cost of one more slice, as the bytes that take as long to transfer and update."""
MAX_SLICE_BYTES = 4 * 1024 * 1024
TARGET_SLICES = 16
MAX_TAIL_SLICE_BYTES = 2 * 1024 * 1024
"""If a table's slices are larger than this, its last two are split in half.

Between hosts, the link is idle from the arrival of a step's last weights until the backward pass has
finished a slice for another host. Both concern the last layers, so small slices there shorten the gap.
Elsewhere they cost more CPU time than they save.
"""
MIN_SPREAD_BYTES = 192 * 1024
"""The size in bytes from which a model is spread over all hosts.

For a smaller model, the additional requests would cost more than they save.
"""
BATCH_BYTES = 500_000
"""The most bytes of adjacent slices that share a request, if a table is spread over many hosts."""
MAX_SLICES = 4096
FRAGMENTS = 4
"""The fragments of a cycle with a fixed number of steps, and the slices of a small model in ASP."""
MIN_ASYNC_SLICES = 8
"""On a slow link, a worker exchanges one slice at a time. With fewer, each would be long in flight."""
MAX_MIXED_SLICE_BYTES = 16 * 1024 * 1024
"""The most bytes of dense weights in a slice that also has rows. It is larger than `MAX_SLICE_BYTES`
because each additional slice makes requests for rows more expensive.
"""


@lru_cache(maxsize=64)
def slice_bounds(
    size: int, min_slice_bytes: int | None = None, multiple: int = 1
) -> tuple[int, ...]:
    """Partition a table of ``size`` elements into slices.

    A large enough table has at least 16 slices of at most 4 MiB; slices are larger only if there
    would be more than 4096. All slices start at a multiple of 128 bytes. All but the last have the same
    size, unless ``min_slice_bytes`` is None and `MAX_TAIL_SLICE_BYTES` applies.

    Args:
        size: The number of elements.
        min_slice_bytes: The minimum size of all slices but the last. If None, a table gets 2 slices
            from 1 MB, 4 from 4 MB, 8 from 16 MB and 16 from 64 MB. A step costs a worker about
            ``slices * overhead + bytes / slices``, so the best number of slices grows with the square
            root of the table's size.
        multiple: If above 1, the slices have equal sizes, and their number is rounded up to a multiple
            of this, as far as their minimum size allows.

    Returns:
        The boundaries in elements: slice ``i`` is ``[bounds[i], bounds[i + 1])``.

    Raises:
        ValueError: ``size`` is not positive.
    """
    if size <= 0:
        raise ValueError(f"a table needs at least one element, not {size}")
    total = size * ITEMSIZE
    slices = TARGET_SLICES
    while min_slice_bytes is None and slices > 1 and total < slices**2 * SLICE_OVERHEAD_BYTES:
        slices //= 2
    if multiple > 1:
        slices = max(slices, -(-total // MAX_SLICE_BYTES))
        slices += -slices % multiple
        min_slice_bytes = min_slice_bytes or MIN_SLICE_BYTES
    slice_bytes = max(
        min(-(-total // slices), MAX_SLICE_BYTES), -(-total // MAX_SLICES), min_slice_bytes or 0
    )
    elements = -(-slice_bytes // ALIGNMENT) * ALIGNMENT // ITEMSIZE
    starts = [*range(0, size, elements)]
    if not min_slice_bytes and slice_bytes > MAX_TAIL_SLICE_BYTES and len(starts) < MAX_SLICES - 1:
        half = -(-slice_bytes // (2 * ALIGNMENT)) * ALIGNMENT // ITEMSIZE
        starts[-2:] = range(starts[-2], size, half)
    return (*starts, size)


def slice_multiple_for(size: int, hosts: int) -> int:
    """Return the ``multiple`` for `slice_bounds` that spreads ``size`` elements evenly over ``hosts``.

    The result also suits any smaller number of hosts, since some may be lost. Twelve slices divide
    among up to four. With three slices for each host, none has over 4/3 of its share, and so none sends
    over 7/6 of the bytes of ring all-reduce. Two hosts send equally many bytes, whichever has a slice.
    """
    total = size * ITEMSIZE
    if hosts <= 2 or total < MIN_SPREAD_BYTES or total >= 8 * hosts * MAX_SLICE_BYTES:
        return 1
    if hosts <= 4:
        return 12
    multiple = 48
    while multiple < 3 * hosts and 2 * multiple <= min(total // MIN_SLICE_BYTES, MAX_SLICES):
        multiple *= 2
    return multiple


def async_multiple_for(size: int, hosts: int) -> int:
    """Return the ``multiple`` for `slice_bounds` that suits asynchronous workers on ``hosts``.

    Each slice costs a request, a call of the codec and a batch for its backup in every cycle. So each
    host gets as few as possible, and all get equally many.
    """
    if hosts <= 1:
        return 1
    if size * ITEMSIZE < MIN_SPREAD_BYTES:
        return FRAGMENTS
    return min(-(-MIN_ASYNC_SLICES // hosts) * hosts, MAX_SLICES)


@lru_cache(maxsize=64)
def even_bounds(size: int, slices: int) -> tuple[int, ...]:
    """Return the slice boundaries for a table with ``size`` dense weights and with sparse tables.

    Slice ``i`` has the dense weights ``[bounds[i], bounds[i + 1])``. There are at least ``slices``
    slices, and some of them may have no dense weights.
    """
    slices = min(max(slices, -(-size * ITEMSIZE // MAX_MIXED_SLICE_BYTES)), MAX_SLICES)
    slice_bytes = max(-(-size * ITEMSIZE // slices), MIN_SLICE_BYTES)
    elements = -(-slice_bytes // ALIGNMENT) * ALIGNMENT // ITEMSIZE
    return tuple(min(index * elements, size) for index in range(slices + 1))

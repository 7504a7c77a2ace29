"""Initializes slices from a checkpoint or from initial weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats
from paramserver.config import RowBlock, slice_offsets
from paramserver.errors import BadMessage, NonFinite, ShardFull
from paramserver.shard.rows.partition import RowPartition
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver_kernels.engine.magnitude import is_bounded, is_finite
from paramserver_kernels.optimizer import state_count

RESTORE_MARGIN = 0.1
"""The fraction by which the rows of a restored table may exceed ``cluster.shard_memory``.

A full shard can be slightly over its limit, and its checkpoint must still be restorable.
"""


def require_room(table: ShardTable, partition: RowPartition, size: int) -> None:
    """Raise `ShardFull` unless the shard has room to restore ``size`` more bytes of a slice's rows.

    A backup cannot refuse rows that its primary has. So the shard also needs room for its other
    replicas of the table, which will have about as many rows as this slice, and may receive them
    later.
    """
    memory = table.memory
    memory.require_room(table.name, size, margin=RESTORE_MARGIN)
    needed = memory.dense + (partition.nbytes + size) * table.replicas_here
    if needed > memory.limit * (1 + RESTORE_MARGIN):
        raise ShardFull(
            f"{memory.shard} has no room to restore table {table.name!r}: its primaries and backups "
            f"need more than {memory.limit / 2**20:,.1f} MiB; add a shard, raise its "
            "cluster.shard_memory, or lower cluster.replicas"
        )


def load_rows(
    table: ShardTable, index: int, partition: RowPartition, store: int, block: RowBlock
) -> None:
    """Add records from a checkpoint to the rows that slice ``index`` will be restored with.

    A record that consists of NaN deletes its row.

    Raises:
        BadMessage: A key belongs to another slice.
        NonFinite, OutOfMemory: See `restore`.
    """
    offsets = slice_offsets(block.keys, len(table.bounds) - 1)
    if offsets[index + 1] - offsets[index] != len(block.keys):
        raise BadMessage(f"cannot load slice {table.name}/{index}: a row belongs to another slice")
    finite = np.isfinite(block.values)
    if not finite.all() and not np.isnan(block.values[~finite.all(axis=1)]).all():
        raise NonFinite(f"cannot load table {table.name!r}: its rows contain NaN or infinity")
    partition.load(store, block)


def restore(
    table: ShardTable, slices: Sequence[Slice], values: Floats, versions: Sequence[tuple[int, int]]
) -> int:
    """Load a checkpoint into the uninitialized slices. On error, no slice changes.

    Args:
        table: The table.
        slices: The slices to load; those that already have weights are skipped.
        values: Shape (1 + states, elements): the concatenated weights, then each optimizer state
            array. Missing state rows are treated as zero.
        versions: (update count, BSP step) of each slice.

    Returns:
        The number of slices loaded.

    Raises:
        BadMessage: The slices are from different steps.
        NonFinite: ``values`` contains NaN or infinity.
        OutOfMemory: An allocation failed.
        Rejected: The table is stopped.
    """
    table.raise_if_stopped()
    if len({step for _, step in versions}) > 1:
        raise BadMessage(f"cannot restore table {table.name!r}: slices from different steps")
    is_float32 = not table.spec.is_versioned  # published words may have any bits
    bounded = is_float32 and all(map(is_bounded, values))
    if is_float32 and not bounded and not all(map(is_finite, values)):
        raise NonFinite(
            f"cannot load table {table.name!r}: the weights or optimizer state contain NaN or infinity"
        )
    restored: list[tuple[Slice, list[Floats], int, int]] = []
    start = 0
    for slice_, (n, step) in zip(slices, versions, strict=True):
        if slice_.current is None:
            count = 1 + state_count(table.optimizer.name)
            arrays = [table.buffers.empty(slice_.size) for _ in range(count)]
            for i, array in enumerate(arrays):
                array[:] = values[i, start : start + slice_.size] if i < len(values) else 0
            restored.append((slice_, arrays, n, step))
        start += slice_.size
    for slice_, arrays, n, step in restored:
        slice_.restore(arrays, n, step)
        slice_.bounded = bounded  # or the first update would back up the optimizer state
    if table.replication is not None:
        table.replication.record([slice_ for slice_, *_ in restored], None)
    return len(restored)


def initialize(table: ShardTable, slices: Sequence[Slice], weights: Floats) -> int:
    """Set the initial weights of the slices that have none, and return how many slices those are."""
    table.raise_if_versioned()
    return restore(table, slices, weights[np.newaxis], [(0, 0)] * len(slices))

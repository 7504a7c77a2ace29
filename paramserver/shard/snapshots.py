"""Takes and restores checkpoint snapshots of slices, and sets initial weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats
from paramserver.config import RowBlock, slice_offsets
from paramserver.errors import BadMessage, NonFinite, NotReady, Rejected, ShardFull
from paramserver.shard.jobs import Job
from paramserver.shard.memory import allocate
from paramserver.shard.rows.partition import RowPartition
from paramserver.shard.slice import Slice, SliceCopy
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import is_bounded, is_finite
from paramserver_kernels.optimizer import state_count

RESTORE_MARGIN = 0.1
"""The fraction by which the rows of a restored table may exceed ``cluster.shard_memory``.

A full shard can be slightly over its limit, and its checkpoint must still be restorable.
"""


class SnapshotWork(Work):
    """Work that copies the weights and optimizer state of slices for a checkpoint.

    If ``step`` is None, the slices are copied now. Otherwise each is copied at the start of that BSP
    step, so the copies form a consistent snapshot even if the slices reach the step at different
    times. For example, if step 10 is requested, a slice at step 10 is copied now, a slice at step 9
    is copied by the job that applies step 9, and a slice at step 11 makes the request fail.

    If ``rows`` is True, each slice's rows are pinned at the moment at which it is copied.
    """

    def __init__(
        self, table: ShardTable, slices: Sequence[Slice], step: int | None, *, rows: bool = False
    ) -> None:
        """Allocate the snapshots, and register them with the slices that are not at ``step`` yet.

        Raises:
            OutOfMemory: An allocation failed.
            Rejected: The step has passed, the table is not BSP, or a slice is uninitialized.
        """
        super().__init__(table, slices)
        if step is not None:
            table.require_steps()
        for slice_ in slices:
            if step is not None and slice_.closed_steps > step:
                raise Rejected(f"slice {slice_.name} is at step {slice_.closed_steps}, past {step}")
        self.snapshots = [
            SliceCopy(
                slice_.closed_steps if step is None else step,
                tuple(allocate(slice_.size) for _ in range(1 + len(slice_.state))),
                wants_rows=rows,
            )
            for slice_ in slices
        ]
        self._slices = slices
        self._immediate = []
        for slice_, snapshot in zip(slices, self.snapshots, strict=True):
            if snapshot.step == slice_.closed_steps:
                self._immediate.append((slice_, snapshot))
            else:
                slice_.request_snapshot(snapshot)

    @property
    def has_job(self) -> bool:
        """True if some slices are already at the snapshot's step, so that they can be copied now."""
        return bool(self._immediate)

    def cancel(self) -> None:
        """Cancel the pending snapshots and release their memory."""
        for slice_, snapshot in zip(self._slices, self.snapshots, strict=True):
            slice_.cancel_snapshot(snapshot)
        self.snapshots, self._immediate = [], []

    def prepare(self) -> Job:
        """Return the job that copies the slices that have already reached the snapshot's step."""
        return Job([op for s, snapshot in self._immediate for op in s.snapshot_ops(snapshot)])

    def finish(self, job: Job) -> None:
        """Mark the snapshots of the slices that ``job`` has copied as complete."""
        for slice_, snapshot in self._immediate:
            slice_.complete_snapshot(snapshot)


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

    Raises:
        BadMessage: A key belongs to another slice.
        NonFinite, OutOfMemory: See `restore`.
    """
    offsets = slice_offsets(block.keys, len(table.bounds) - 1)
    if offsets[index + 1] - offsets[index] != len(block.keys):
        raise BadMessage(f"cannot load slice {table.name}/{index}: a row belongs to another slice")
    if not np.isfinite(block.values).all():
        raise NonFinite(f"cannot load table {table.name!r}: its rows contain NaN or infinity")
    partition.load(store, block)


def require_rows(slices: Sequence[Slice], counts: Sequence[int]) -> None:
    """Check that all rows of a checkpoint have arrived, before the slices are restored from it.

    ``counts`` has the number of records that were sent to each slice. The function raises `NotReady` if
    a slice without weights has received a different number.
    """
    for slice_, count in zip(slices, counts or [0] * len(slices), strict=True):
        loaded = sum(map(len, slice_.rows.stores)) if slice_.rows is not None else 0
        if slice_.current is None and loaded != count:
            raise NotReady(f"slice {slice_.name} has received {loaded} of {count} rows: retry")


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
    bounded = all(map(is_bounded, values))
    if not bounded and not all(map(is_finite, values)):
        raise NonFinite(
            f"cannot load table {table.name!r}: the weights or optimizer state contain NaN or infinity"
        )
    restored: list[tuple[Slice, list[Floats], int, int]] = []
    start = 0
    for slice_, (n, step) in zip(slices, versions, strict=True):
        if slice_.current is None:
            arrays = [allocate(slice_.size) for _ in range(1 + state_count(table.optimizer.name))]
            for i, array in enumerate(arrays):
                array[:] = values[i, start : start + slice_.size] if i < len(values) else 0
            restored.append((slice_, arrays, n, step))
        start += slice_.size
    for slice_, (weights, *state), n, step in restored:
        slice_.restore(weights, tuple(state), n, step)
        slice_.bounded = bounded  # or the first update would back up the optimizer state
    if table.replication is not None:
        table.replication.record([slice_ for slice_, *_ in restored], None)
    return len(restored)


def initialize(table: ShardTable, slices: Sequence[Slice], weights: Floats) -> int:
    """Set the initial weights of the slices that have none, and return how many slices those are."""
    return restore(table, slices, weights[np.newaxis], [(0, 0)] * len(slices))

"""Copies of slices: taken for checkpoints, restored from them, and first weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.shard.jobs import Job
from paramserver.shard.memory import allocate
from paramserver.shard.slice import Slice, SliceSnapshot
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import is_finite
from paramserver_kernels.optimizer import state_count


class SnapshotWork(Work):
    """Copies slices with their optimizer state: as of the beginning of ``step`` in bsp, else now.

    Slices that have yet to reach the step make their copies then. The others are ``due`` at once.
    """

    def __init__(self, table: ShardTable, slices: Sequence[Slice], step: int | None) -> None:
        """Reserve the memory, and ask the slices.

        Raises:
            OutOfMemory
            Refused: the step has passed, or the table has none; there are no weights.
        """
        super().__init__(table, slices)
        if step is not None:
            table.require_steps()
        for slice_ in slices:
            if step is not None and slice_.closed_steps > step:
                raise Rejected(
                    f"slice {slice_.name} is at step {slice_.closed_steps}, beyond {step}"
                )
        self.snapshots = [
            SliceSnapshot(
                slice_.closed_steps if step is None else step,
                tuple(allocate(slice_.size) for _ in range(1 + len(slice_.state))),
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
    def due(self) -> bool:
        """True if there is something to copy before the step begins."""
        return bool(self._immediate)

    def cancel(self) -> None:
        """Make no more copies, and free their memory: nothing waits for them any more."""
        for slice_, snapshot in zip(self._slices, self.snapshots, strict=True):
            slice_.cancel_snapshot(snapshot)
        self.snapshots, self._immediate = [], []

    def prepare(self) -> Job:
        """Return the job that copies the slices which are at the step."""
        return Job(
            [op for slice_, snapshot in self._immediate for op in slice_.snapshot_ops(snapshot)]
        )

    def finish(self, job: Job) -> None:
        """Note that these copies are complete."""
        for slice_, snapshot in self._immediate:
            snapshot.n, snapshot.done = slice_.n, True


def restore(
    table: ShardTable, slices: Sequence[Slice], values: Floats, versions: Sequence[tuple[int, int]]
) -> int:
    """Set slices to copies; return how many took theirs (the others had weights, which stay).

    ``values`` [1 + states, elements] holds the weights of all slices and each optimizer state, which is
    zero where it is missing. ``versions`` has the updates and the step of each slice.

    Raises:
        BadMessage: the slices are of several steps.
        NonFinite: the copies hold NaN or infinity; none was taken.
        OutOfMemory: none was taken.
        Refused: the table takes no updates.
    """
    table.raise_if_stopped()
    if len({step for _, step in versions}) > 1:
        raise BadMessage(f"slices of table {table.name!r} to restore are of several steps")
    if not all(map(is_finite, values)):
        raise NonFinite(
            f"the weights or optimizer state for table {table.name!r} hold NaN or infinity: none was "
            "taken"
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
    if table.replication is not None:
        table.replication.record([slice_ for slice_, *_ in restored], None)
    return len(restored)


def initialize(table: ShardTable, slices: Sequence[Slice], weights: Floats) -> int:
    """Set the first weights of slices; return how many took them. Raises as `restore`."""
    return restore(table, slices, weights[np.newaxis], [(0, 0)] * len(slices))

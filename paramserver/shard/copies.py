"""Copies of slices: taken for checkpoints, restored from them, and first weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.shard.jobs import Job
from paramserver.shard.memory import reserve
from paramserver.shard.slice import Slice, SliceCopy
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.engine.magnitude import is_finite
from paramserver_kernels.optimizer import state_count


class CopyWork(Work):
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
            table.refuse_step()
        for held in slices:
            if step is not None and held.closed > step:
                raise Rejected(f"slice {held.name} is at step {held.closed}, beyond {step}")
        self.copies = [
            SliceCopy(
                held.closed if step is None else step,
                tuple(reserve(held.size) for _ in range(1 + len(held.state))),
            )
            for held in slices
        ]
        self._slices = slices
        self._now = []
        for held, copy in zip(slices, self.copies, strict=True):
            if copy.step == held.closed:
                self._now.append((held, copy))
            else:
                held.request_copy(copy)

    @property
    def due(self) -> bool:
        """True if there is something to copy before the step begins."""
        return bool(self._now)

    def forget(self) -> None:
        """Make no more copies, and free their memory: nothing waits for them any more."""
        for held, copy in zip(self._slices, self.copies, strict=True):
            held.forget_copy(copy)
        self.copies, self._now = [], []

    def begin(self) -> Job:
        """Return the job that copies the slices which are at the step."""
        return Job([step for held, copy in self._now for step in held.copy_to(copy)])

    def finish(self, job: Job) -> None:
        """Note that these copies are complete."""
        for held, copy in self._now:
            copy.n, copy.done = held.n, True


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
    table.refuse_stopped()
    if len({step for _, step in versions}) > 1:
        raise BadMessage(f"slices of table {table.name!r} to restore are of several steps")
    if not all(map(is_finite, values)):
        raise NonFinite(
            f"the weights or optimizer state for table {table.name!r} hold NaN or infinity: none was "
            "taken"
        )
    taken: list[tuple[Slice, list[Floats], int, int]] = []
    start = 0
    for held, (n, step) in zip(slices, versions, strict=True):
        if held.current is None:
            arrays = [reserve(held.size) for _ in range(1 + state_count(table.optimizer.name))]
            for which, array in enumerate(arrays):
                array[:] = values[which, start : start + held.size] if which < len(values) else 0
            taken.append((held, arrays, n, step))
        start += held.size
    for held, (weights, *state), n, step in taken:
        held.restore(weights, tuple(state), n, step)
    if table.chains is not None:
        table.chains.record([held for held, *_ in taken], None)
    return len(taken)


def initialize(table: ShardTable, slices: Sequence[Slice], weights: Floats) -> int:
    """Set the first weights of slices; return how many took them. Raises as `restore`."""
    return restore(table, slices, weights[np.newaxis], [(0, 0)] * len(slices))

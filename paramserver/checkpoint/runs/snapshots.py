"""Takes snapshots of a table's weights and optimizer state from its shards, and restores them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats, aligned, cancel_and_wait
from paramserver.checkpoint.runs.row_transfer import PinnedRows, RowSource, RowUpload
from paramserver.client import Deadline, GroupCall, TableClient
from paramserver.config import TableSpec
from paramserver.errors import NotReady
from paramserver.shard.messages import ReadSnapshot, Restore, SnapshotVersion
from paramserver_kernels.optimizer import state_count


@dataclass(slots=True)
class TableState:
    """A snapshot of a table.

    Attributes:
        weights: float32 [size].
        states: The optimizer's state arrays, float32 [size] each.
        versions: The (update count, step) of each slice, int64 [slices, 2].
    """

    weights: Floats
    states: tuple[Floats, ...]
    versions: npt.NDArray[np.int64]

    @classmethod
    def empty(cls, spec: TableSpec) -> TableState:
        """Allocate uninitialized arrays for a table and its optimizer."""
        arrays = [aligned(spec.size) for _ in range(1 + state_count(spec.optimizer.name))]
        versions = np.zeros((spec.slices, 2), np.int64)
        return cls(arrays[0], tuple(arrays[1:]), versions)

    @property
    def arrays(self) -> tuple[Floats, ...]:
        """The weights, followed by the optimizer's state arrays."""
        return (self.weights, *self.states)

    @property
    def updates(self) -> int:
        """The highest update count of any slice."""
        return int(self.versions[:, 0].max())


class SnapshotClient(TableClient):
    """A `TableClient` that can also snapshot and restore the table, with its optimizer state."""

    _snapshots = 0

    @contextlib.asynccontextmanager
    async def pin_rows(self) -> AsyncIterator[PinnedRows]:
        """Yield a `PinnedRows` handle to pass to `snapshot` as its ``rows`` argument.

        The shards keep the snapshot's rows pinned until the ``async with`` block or this process ends.
        """
        self._snapshots += 1
        name = f"{self.me.incarnation}-{self._snapshots}-{self.name}-{self.router.attempt}"
        pinned = PinnedRows(self.router, name)
        keeping = asyncio.create_task(pinned.keep())
        try:
            yield pinned
        finally:
            await cancel_and_wait(keeping)
            await pinned.release()

    async def snapshot(
        self,
        step: int | None,
        *,
        overdue: Callable[[], bool] = lambda: False,
        rows: PinnedRows | None = None,
    ) -> TableState:
        """Take a snapshot of the weights and the optimizer state.

        Args:
            step: In BSP, the step at whose start to take the snapshot; the call waits for it as long
                as the shards respond. If None, each slice is copied in its current state.
            overdue: Returns True once the shards should have reached ``step``. A transfer that is in
                progress is not interrupted.
            rows: Pins the table's rows at the same version, in place of any that it had.

        Returns:
            The snapshot.

        Raises:
            Rejected: A shard has already passed ``step``.
            RequestFailed, NotReady: A shard did not respond, or did not reach ``step``, in time.
        """
        state, pending = TableState.empty(self._spec), set(range(self._spec.slices))

        async def send(call: GroupCall) -> None:
            group = call.group
            if rows is not None:
                rows.holders[group.member] = None
            message = ReadSnapshot(self.name, call.refs, step, rows.id if rows else None)
            reply = await call.request(message, into=[*map(call.part, state.arrays)])
            if reply.ready:
                state.versions[list(group.indices)] = reply.versions
                pending.difference_update(group.indices)
                if rows is not None:
                    for index, version in zip(group.indices, reply.versions, strict=True):
                        rows.slices[index] = group.member, version.n
            elif step is None:
                raise NotReady(
                    f"{group.member.name} has not finished its snapshot of table {self.name!r} yet"
                )

        while pending:
            last_round = overdue()
            await self.router.send_to_all(send, slices=pending, arrays=len(state.arrays))
            if pending and last_round:
                raise NotReady(f"the shards of table {self.name!r} did not reach step {step}")
        return state

    async def restore(
        self, state: TableState, rows: Sequence[RowSource | None] = (), *, timeout: float
    ) -> None:
        """Upload a snapshot to a table that has no weights yet.

        Args:
            state: The snapshot.
            rows: The records of each of its stores of rows; None for one without any.
            timeout: Seconds without progress for which failed requests are retried.

        Raises:
            ShardFull: The rows exceed ``cluster.shard_memory``.
            BadCheckpoint: A source of rows is corrupt.
        """
        loop, slices = asyncio.get_running_loop(), len(state.versions)
        offsets = [
            await loop.run_in_executor(None, source.offsets, slices)
            if source is not None
            else [0] * (slices + 1)
            for source in rows
        ]
        upload = RowUpload(rows, offsets)

        async def send(call: GroupCall) -> None:
            group = call.group
            for index in group.indices:
                await upload.send(call, index)
            counts = tuple(map(upload.count, group.indices)) if rows else ()
            versions = [
                SnapshotVersion(int(n), int(step))
                for n, step in state.versions[list(group.indices)]
            ]
            message = Restore(self.name, call.refs, versions, counts)
            await call.request(message, [*map(call.part, state.arrays)])

        await self.router.send_to_all(send, Deadline(timeout), arrays=len(state.arrays))

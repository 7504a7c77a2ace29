"""Takes snapshots of a table's weights and optimizer state from its shards, and restores them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats, aligned
from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.runs.row_transfer import PinnedRows, RowSource, RowUpload
from paramserver.client.retry import Deadline, RetryState, send_to_all
from paramserver.client.routing import SliceGroup, slice_refs
from paramserver.client.table import TableClient
from paramserver.cluster.map import TableEntry
from paramserver.config.spec.table import TableSpec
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

    def _arrays_per_request(self, entry: TableEntry) -> int:
        return 1 + state_count(entry.spec.optimizer.name)

    @contextlib.asynccontextmanager
    async def pin_rows(self) -> AsyncIterator[PinnedRows]:
        """Yield the ``rows`` for `snapshot`; they stay pinned until the block or this process ends."""
        self._snapshots += 1
        name = f"{self._me.incarnation}-{self._snapshots}-{self.name}-{self._router.attempt}"
        pinned = PinnedRows(self._pool, self._router, name, self._timeout)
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
        entry, groups = self._router.route()
        state = TableState.empty(entry.spec)
        pending = {index for group in groups for index in group.indices}

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> None:
            into = [array[group.start : group.stop].data.cast("B") for array in state.arrays]
            if rows is not None:
                rows.holders[group.member] = None
            reply = await self._pool.request(
                group.member.address,
                ReadSnapshot(self.name, slice_refs(entry, group), step, rows.id if rows else None),
                timeout=retry.remaining,
                on_progress=retry.on_progress,
                into=into,
                attempt=entry.attempt,
            )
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
            deadline = Deadline(self._timeout)
            await send_to_all(
                self._router,
                send_group,
                deadline,
                lambda group: not pending.isdisjoint(group.indices),
            )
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
        upload = RowUpload(self._pool, self.name, rows, offsets, self._timeout)

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> None:
            for index in group.indices:
                await upload.send(entry, group.member, index, retry)
            counts = tuple(map(upload.count, group.indices)) if rows else ()
            parts = [array[group.start : group.stop].data.cast("B") for array in state.arrays]
            versions = [
                SnapshotVersion(int(n), int(step))
                for n, step in state.versions[list(group.indices)]
            ]
            await self._pool.request(
                group.member.address,
                Restore(self.name, slice_refs(entry, group), versions, counts),
                parts,
                timeout=min(retry.remaining, self._timeout),
                on_progress=retry.on_progress,
                attempt=entry.attempt,
            )

        await send_to_all(self._router, send_group, Deadline(timeout))

"""Takes snapshots of a table's weights and optimizer state from its shards, and restores them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats, aligned
from paramserver.client.retry import Deadline, RetryState, send_to_all
from paramserver.client.routing import SliceGroup, slice_refs
from paramserver.client.table import TableClient
from paramserver.cluster.map import TableEntry
from paramserver.errors import NotReady
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.shard import Capture, CapturedVersion, Restore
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


class CaptureClient(TableClient):
    """A `TableClient` that can also snapshot and restore the table, with its optimizer state."""

    def _arrays_per_request(self, entry: TableEntry) -> int:
        return 1 + state_count(entry.spec.optimizer.name)

    async def capture(
        self, step: int | None, *, overdue: Callable[[], bool] = lambda: False
    ) -> TableState:
        """Take a snapshot of the weights and the optimizer state.

        Args:
            step: In BSP, the step at whose start to take the snapshot; the call waits for it as long
                as the shards respond. If None, each slice is captured in its current state.
            overdue: Returns True once the shards should have reached ``step``. A transfer that is in
                progress is not interrupted.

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
            reply = await self._pool.request(
                group.member.address,
                Capture(table=self.name, slices=slice_refs(entry, group), step=step),
                timeout=retry.remaining,
                on_progress=retry.on_progress,
                into=into,
                attempt=entry.attempt,
            )
            if reply.ready:
                state.versions[list(group.indices)] = reply.versions
                pending.difference_update(group.indices)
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

    async def restore(self, state: TableState, *, timeout: float) -> None:
        """Upload a snapshot to a table that has no weights yet.

        Args:
            state: The snapshot.
            timeout: Seconds without progress for which failed requests are retried.
        """

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> None:
            parts = [array[group.start : group.stop].data.cast("B") for array in state.arrays]
            versions = [
                CapturedVersion(int(n), int(step))
                for n, step in state.versions[list(group.indices)]
            ]
            await self._pool.request(
                group.member.address,
                Restore(table=self.name, slices=slice_refs(entry, group), versions=versions),
                parts,
                timeout=min(retry.remaining, self._timeout),
                on_progress=retry.on_progress,
                attempt=entry.attempt,
            )

        await send_to_all(self._router, send_group, Deadline(timeout))

"""Capture a table's weights and optimizer state from its shards, and restore them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats, aligned
from paramserver.client.retry import send_to_all
from paramserver.client.routing import SliceGroup, slice_refs
from paramserver.client.table import TableClient
from paramserver.cluster.map import TableEntry
from paramserver.errors import NotReady
from paramserver.spec.slicing import slice_bounds
from paramserver.wire.messages.shard import Capture, CapturedVersion, Restore
from paramserver_kernels.optimizer import state_count


@dataclass(slots=True)
class TableState:
    """A table as of one moment: weights, optimizer state, and the (n, step) of each slice.

    ``n`` counts the updates of a slice. Arrays are float32 [size], versions int64 [slices, 2].
    """

    weights: Floats
    states: tuple[Floats, ...]
    versions: npt.NDArray[np.int64]

    @classmethod
    def empty(cls, size: int, optimizer: str) -> TableState:
        """Return uninitialized arrays for a table of ``size`` elements under an optimizer."""
        arrays = [aligned(size) for _ in range(1 + state_count(optimizer))]
        versions = np.zeros((len(slice_bounds(size)) - 1, 2), np.int64)
        return cls(arrays[0], tuple(arrays[1:]), versions)

    @property
    def arrays(self) -> tuple[Floats, ...]:
        """The weights, then each state."""
        return (self.weights, *self.states)

    @property
    def updates(self) -> int:
        """The most updates that any slice holds."""
        return int(self.versions[:, 0].max())


class CaptureClient(TableClient):
    """A `TableClient` that captures and restores whole tables."""

    def _arrays(self, entry: TableEntry) -> int:
        return 1 + state_count(entry.spec.optimizer.name)

    async def capture(
        self, step: int | None, *, timeout: float, overdue: Callable[[], bool] = lambda: False
    ) -> TableState:
        """Capture weights and optimizer state, in bsp as of the beginning of ``step``.

        In ssp and asp each slice is captured as it is now. The step may take any time to begin, as
        long as the shards answer: cancel this if it will not. ``timeout`` is the seconds that they
        may take to send the slices, which have more bytes than a pull. Each must be reached within the
        timeout.

        Raises:
            Refused: the step had passed at a shard.
            RequestFailed, NotReady: a shard did not answer, or did not copy its slices, in time.
        """
        entry, groups = self._router.route()
        state = TableState.empty(self.size, entry.spec.optimizer.name)
        waiting = {index for group in groups for index in group.indices}

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> None:
            into = [array[group.start : group.stop].data.cast("B") for array in state.arrays]
            channel = await self._pool.connection(group.member.address, left)
            answer = await channel.request(
                Capture(table=self.name, slices=slice_refs(entry, group), step=step),
                timeout=timeout,
                into=into,
                attempt=entry.attempt,
            )
            if answer.ready:
                state.versions[list(group.indices)] = answer.versions
                waiting.difference_update(group.indices)
            elif step is None:
                raise NotReady(
                    f"{group.member.name} has not copied its slices of table {self.name!r} yet"
                )

        while waiting:
            last_round = overdue()
            until = asyncio.get_running_loop().time() + self._timeout
            await send_to_all(
                self._router, one, until, lambda group: not waiting.isdisjoint(group.indices)
            )
            if waiting and last_round:
                raise NotReady(f"the shards of table {self.name!r} did not reach step {step}")
        return state

    async def restore(self, state: TableState, *, timeout: float) -> None:
        """Set the table, which has no weights yet, to a captured state, within ``timeout`` seconds."""

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> None:
            parts = [array[group.start : group.stop].data.cast("B") for array in state.arrays]
            versions = [
                CapturedVersion(int(n), int(step))
                for n, step in state.versions[list(group.indices)]
            ]
            address = group.member.address
            channel = await self._pool.connection(address, min(left, self._timeout))
            await channel.request(
                Restore(table=self.name, slices=slice_refs(entry, group), versions=versions),
                parts,
                timeout=left,
                attempt=entry.attempt,
            )

        until = asyncio.get_running_loop().time() + timeout
        await send_to_all(self._router, one, until)

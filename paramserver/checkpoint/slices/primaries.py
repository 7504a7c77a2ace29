"""Sends the requests that make the primaries of a table pin and store their slices."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace

from paramserver.base import PROBE_TIMEOUT, PeerId, gather_or_cancel
from paramserver.checkpoint.messages import (
    EndCheckpoint,
    LastCheckpoint,
    PendingFile,
    PinSlices,
    ReserveBuffers,
    StoredSlice,
    TransferStatus,
    WriteSlices,
)
from paramserver.checkpoint.slices.relay import follow_transfer
from paramserver.client import find_table
from paramserver.cluster import ClusterMap
from paramserver.coordination import Member
from paramserver.errors import BadMessage, Moved, ParamserverError, UnknownTable
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.shard.messages import SliceRef

MIN_RESERVED_SIZE = 1 << 22
"""For a table with at least this many weights, the primaries allocate extra buffers before a
checkpoint.

Otherwise page faults would delay the pushes during it.
"""


class Primaries:
    """Sends checkpoint requests to the primaries that a table has in one cluster map.

    No request is retried, so a failover makes the checkpoint fail.

    Args:
        pool: Connections to the shards.
        cluster_map: The cluster map.
        name: The table's name.
        timeout: Request timeout in seconds.

    Attributes:
        entry: The table's entry in the map.
        replicas: All shards that hold a slice of it.

    Raises:
        UnknownTable: The map has no such table.
    """

    def __init__(
        self, pool: ConnectionPool, cluster_map: ClusterMap, name: str, timeout: float
    ) -> None:
        self._pool = pool
        self.table = name
        self._timeout = timeout
        self.entry = entry = find_table(cluster_map, name)
        self.replicas = cluster_map.replicas_of(name)
        self._slices: dict[Member, list[SliceRef]] = {}
        for index, chain in enumerate(entry.chains):
            refs = self._slices.setdefault(cluster_map.members[chain[0]], [])
            refs.append(SliceRef(index, entry.chain_versions[index]))

    async def _request[T](self, shard: Member, message: RequestMessage[T]) -> T:
        """Send a request that concerns this attempt of the table, and return the reply."""
        return await self._pool.request(
            shard.address, message, timeout=self._timeout, attempt=self.entry.attempt
        )

    async def reserve(self) -> None:
        """Ask a large table's primaries to allocate the buffers that updates need during a checkpoint.

        The requests are repeated for as long as the primaries make progress.
        """

        async def reserve(primary: Member) -> None:
            message = ReserveBuffers(self.table)
            left = self.entry.slices + 1
            while left:
                reply = await self._pool.request(primary.address, message, timeout=self._timeout)
                left = reply.slices if reply.slices < left else 0

        if self.entry.spec.size >= MIN_RESERVED_SIZE:
            await gather_or_cancel(map(reserve, self._slices))

    async def pin(self, message: PinSlices) -> list[tuple[int, int]]:
        """Pin all slices, and return the update count and the step of each.

        Each primary gets ``message`` with its own slices filled in.
        """

        async def pin(primary: Member, refs: list[SliceRef]) -> dict[int, tuple[int, int]]:
            try:
                reply = await self._request(primary, replace(message, slices=refs))
            except UnknownTable as error:  # its last slice has left, or its first is yet to come
                raise Moved(f"{primary.name}: {error}") from None
            return dict(zip((ref.slice for ref in refs), reply.versions, strict=True))

        return _in_order(await gather_or_cancel(itertools.starmap(pin, self._slices.items())))

    async def write(
        self,
        message: WriteSlices,
        relay: Callable[[str, PendingFile], Awaitable[None]] | None = None,
    ) -> list[StoredSlice]:
        """Ask the primaries to write their pinned slices, and return the slices' entries.

        ``relay`` fetches and stores a file that a primary cannot write itself, given its address.
        """

        async def write(primary: Member, refs: list[SliceRef]) -> dict[int, StoredSlice]:
            async def poll(known: list[PendingFile]) -> TransferStatus:
                # The primary bounds the whole wait: it fails if its storage makes no progress.
                return await self._request(primary, replace(message, known=tuple(known)))

            async def move(file: PendingFile) -> None:
                if relay is None:
                    raise BadMessage(f"{primary.name} must write table {self.table!r} itself")
                await relay(primary.address, file)

            written = await follow_transfer(poll, move)
            return dict(zip((ref.slice for ref in refs), written, strict=True))

        return _in_order(await gather_or_cancel(itertools.starmap(write, self._slices.items())))

    async def end(self, checkpoint: str, saved_for: PeerId | None = None) -> None:
        """Tell the primaries that the checkpoint is over, so that they unpin their slices.

        If this was the final checkpoint before the peer ``saved_for`` shuts down, all replicas are told
        that the table is saved, so that they may exit.
        """
        last = LastCheckpoint(saved_for, [one.id for one in self._slices]) if saved_for else None
        message = EndCheckpoint(self.table, checkpoint, last)

        async def end(member: Member) -> None:
            with contextlib.suppress(ParamserverError):  # its session expires
                await self._pool.request(
                    member.address,
                    message,
                    timeout=min(PROBE_TIMEOUT, self._timeout),
                    attempt=self.entry.attempt,
                )

        await gather_or_cancel(map(end, self.replicas if saved_for else self._slices))


def _in_order[T](parts: Iterable[Mapping[int, T]]) -> list[T]:
    """Merge mappings from slice index to value into one list of values, ordered by slice index."""
    merged = {index: value for part in parts for index, value in part.items()}
    return [merged[index] for index in sorted(merged)]

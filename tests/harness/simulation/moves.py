"""Changes of a simulated cluster's size, and a client's table that must survive the moves."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from unittest import mock

import numpy as np

from paramserver.base.identity import PeerId, new_identity
from paramserver.client.operator import Operator
from paramserver.client.routing import Router
from paramserver.client.sparse import SparseTableClient
from paramserver.client.table import TableClient
from paramserver.cluster.map_entries import Chain
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import ITEMSIZE, MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.errors import ParamserverError, UnknownTable
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.cluster import FIRST_INCARNATION, Cluster
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.network import SimulatedNetwork

TABLE = "library"
SLICES = 8
SPARSE_SLICES = 5
SIZE = SLICES * MIN_SLICE_BYTES // ITEMSIZE
HOT_IDS = np.arange(-32, 0)
"""The rows of a sparse table that every push updates. Each also adds one row."""
PUSHERS = 2
PUSH_INTERVAL = 0.2
"""Maximum seconds between one client's pushes to a dense table."""
SPARSE_PUSH_INTERVAL = 0.5
"""Maximum seconds between one client's pushes to a sparse table."""
MAX_WINDOWS = 12
"""The number of clients that a shard remembers. Most pushes come from a new client."""
CLIENT_TIMEOUT = 30.0
"""Seconds for which clients retry; longer than any fault."""
SETTLE_TIMEOUT = 60.0
"""Seconds after the last fault within which the table must be balanced."""


class Library:
    """Clients on the host that drain peers, and push ones to a table while its slices move.

    Args:
        cluster: The simulated cluster, whose host is running.
        keeps_a_replica: True if no fault can destroy all replicas of a slice.
        needs_backups: True if the table must survive a crash, so that it needs backups from the start.
        sparse: True to use a sparse table.
    """

    MICROBATCHES: int | None = None

    def __init__(
        self, cluster: Cluster, *, keeps_a_replica: bool, needs_backups: bool, sparse: bool
    ) -> None:
        assert cluster.host.peer is not None
        self._cluster = cluster
        self._host = cluster.host.peer
        self._keeps_a_replica = keeps_a_replica
        self._needs_backups = needs_backups
        self._sparse = sparse
        config = cluster.config.cluster
        me = PeerId("client", FIRST_INCARNATION)
        identity = Identity(config.name, *me, "client")
        idle = idle_timeout_for(config.timeout)
        self._pool = ConnectionPool(
            SimulatedNetwork(cluster.fabric, cluster.host.process, identity, idle)
        )
        self._maps = RemoteMap(self._pool, [cluster.address])
        self._client = Operator(config.name, self._pool, self._maps, me, CLIENT_TIMEOUT)
        self._sent = self._acknowledged = self._pushing = 0
        self._finishing = False
        self._drained: list[PeerId] = []

    def __repr__(self) -> str:
        return f"<Library: {self._acknowledged} pushes acknowledged>"

    def finish(self) -> None:
        """Make `run` end once the table is balanced."""
        self._finishing = True

    async def run(self, drains: list[tuple[float, str]]) -> None:
        """Push, and drain each (time, member), until `finish`; then check and drop the table.

        Raises:
            InvariantViolation: A push was lost or doubled, or the table did not become balanced.
        """
        try:
            with mock.patch("paramserver.shard.dedup.MAX_WORKERS", MAX_WINDOWS):
                async with asyncio.TaskGroup() as group:
                    for at, name in drains:
                        group.create_task(self._drain(at, name))
                    await self._use_table()
        except* InvariantViolation as violations:
            raise violations.exceptions[0] from None
        finally:
            await self._maps.close()
            await self._pool.close()

    async def _use_table(self) -> None:
        try:
            await self._create()
            settled = asyncio.ensure_future(self._settle())
            try:
                pushers = (self._push(index, settled) for index in range(PUSHERS))
                for error in await asyncio.gather(*pushers, return_exceptions=True):
                    if error is not None:
                        raise error
                await settled
            finally:
                settled.cancel()
            await self._check_sums()
        except ParamserverError as error:
            if self._keeps_a_replica:
                raise InvariantViolation(f"the client's table failed: {error}") from error
        with contextlib.suppress(UnknownTable):
            await self._client.drop_table(TABLE)

    async def _create(self) -> None:
        # A table that is created on the first shard to register has no backup until a later shard has
        # caught up, which delayed messages can put off beyond the crash. A run waits for
        # `min_shards`, so once the leader has admitted one, it can also replicate this table.
        while self._needs_backups and not self._host.view.map.runs:
            await self._host.view.changes.until(lambda: bool(self._host.view.map.runs), 1.0)
        if self._sparse:
            sgd = SparseOptimizer(name="sgd", learning_rate=1.0)
            await self._client.create_sparse_table(
                TABLE,
                dim=2,
                optimizer=sgd,
                init_scale=0.0,
                slices=SPARSE_SLICES,
                microbatches=self.MICROBATCHES,
            )
        else:
            await self._client.create_table(
                TABLE,
                np.zeros(SIZE),
                optimizer=Optimizer(name="sgd", learning_rate=1.0),
                microbatches=self.MICROBATCHES,
                min_slice_bytes=MIN_SLICE_BYTES,
            )

    def _open(self, index: int) -> TableClient | SparseTableClient:
        me = new_identity(f"client-{index}")
        entry = self._maps.view.map.tables[TABLE]
        table = TableClient(
            Router(self._pool, self._maps, TABLE, entry.attempt, timeout=CLIENT_TIMEOUT), me
        )
        return SparseTableClient(table) if self._sparse else table

    async def _push(self, index: int, settled: asyncio.Future[None]) -> None:
        table = self._open(index)
        loop = self._cluster.fabric.loop
        interval = SPARSE_PUSH_INTERVAL if self._sparse else PUSH_INTERVAL
        while not settled.done():
            # A push that many later clients overtake fails, because the shards may have forgotten it.
            if not self._pushing:
                table = self._open(index)
            self._pushing += 1
            if isinstance(table, SparseTableClient):
                ids = np.append(HOT_IDS, self._sent)
                self._sent += 1
                await table.push(ids, np.ones((len(ids), table.dim), np.float32))
            else:
                await table.push(np.ones(SIZE, np.float32))
            self._pushing -= 1
            self._acknowledged += 1
            await asyncio.sleep(loop.random.uniform(0.0, interval))

    async def _check_sums(self) -> None:
        table = self._open(PUSHERS)
        pushes = self._acknowledged
        if isinstance(table, SparseTableClient):
            if (await table.pull(np.arange(pushes)) != -1).any():
                raise InvariantViolation("a row that one push has added was lost or doubled")
            applied = -await table.pull(HOT_IDS)
        else:
            applied = -np.asarray(await table.pull())
        if (applied != pushes).any():
            raise InvariantViolation(
                f"{pushes} pushes were acknowledged, but {applied.min():g} to {applied.max():g} "
                "were applied"
            )

    async def _drain(self, at: float, name: str) -> None:
        """Drain a member like an operator, who gives up if it fails or nothing can replace it."""
        await asyncio.sleep(at)
        member = self._host.coordinator.members.current.get(name)
        if member is not None:
            with contextlib.suppress(ParamserverError):
                await self._client.drain(member, CLIENT_TIMEOUT)
                self._drained.append(member.id)

    async def _settle(self) -> None:
        """Wait for `finish`, and then until the table is balanced."""
        loop = self._cluster.fabric.loop
        deadline = loop.time() + SETTLE_TIMEOUT
        while (problem := self._imbalance() if self._finishing else "") is not None:
            if not self._finishing:
                deadline = loop.time() + SETTLE_TIMEOUT
            elif loop.time() > deadline:
                raise InvariantViolation(f"the cluster did not become balanced: {problem}")
            await asyncio.sleep(0.25)

    def _imbalance(self) -> str | None:
        """Describe how the table differs from an even spread over the shards, if it does."""
        registered = self._host.coordinator.members.current
        names = [member.name for member in self._cluster.members if member.shard]
        if not registered.keys() >= {*names}:
            return "a shard has not joined"
        shards = [registered[name].id for name in names if not registered[name].leaving]
        chains = self._host.view.map.chains_of(TABLE)
        primaries = Counter(dict.fromkeys(shards, 0))
        held = Counter(dict.fromkeys(shards, 0))
        for chain in chains:
            primaries[chain.members[0].id] += chain.slices
            held.update({member.id: chain.slices for member in chain.members})
        # Chains span as many hosts as they can, so only shards of one host must hold equal shares.
        hosts: dict[str, list[int]] = {}
        for shard in shards:
            host = self._cluster.config_of(shard.name).cluster.host
            hosts.setdefault(host, []).append(held[shard])
        shares = [*hosts.values()] if len(hosts) < len(shards) else [[*held.values()]]
        if (
            any(c.in_transition or len(c.members) != min(c.replicas, len(shards)) for c in chains)
            or len(held) > len(shards)
            or not held.keys().isdisjoint(self._drained)
            or max(primaries.values()) - min(primaries.values()) > 1
            or any(max(counts) - min(counts) > 2 for counts in shares)
        ):
            return "; ".join(map(_describe, chains))
        return None


def _describe(chain: Chain) -> str:
    names = " ".join(member.name for member in chain.all_members)
    return f"{chain.slices} at {names}{' (in transition)' if chain.in_transition else ''}"

"""The library's entry: connect a program to the tables of a running cluster."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TypeVar

from paramserver.base.identity import PeerId, new_identity
from paramserver.base.timing import MAX_MAP_LAG
from paramserver.client.retry import retry_until
from paramserver.client.routing import find_table
from paramserver.client.table import PulledTable, TableClient
from paramserver.client.values import join, put_together, take_apart
from paramserver.cluster.map import ClusterMap, TableEntry
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.address import is_peer_address
from paramserver.config.secrets import read_secret_file
from paramserver.errors import (
    DeadlineExceeded,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    UserError,
)
from paramserver.spec.table import Optimizer, check_table_name, parse_table_spec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.tcp.liveness import idle_timeout_for
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.cluster import CreateTable, DropTable, TablesChanged

MAX_TIMEOUT = 86_400
"""Seconds."""
UNDO_SHARE = 0.1
"""The share of a creation's timeout that is left to drop the table if the creation fails."""


class Client:
    """A connection to a cluster: see `connect`.

    A call repeats what failed until its timeout, and asks every peer that it knows of.
    """

    def __init__(
        self, cluster: str, pool: ConnectionPool, maps: RemoteMap, me: PeerId, timeout: float
    ) -> None:
        self._cluster = cluster
        self._pool = pool
        self._maps = maps
        self._me = me
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._me} of cluster {self._cluster}: {self._maps!r}>"

    async def tables(self) -> dict[str, int]:
        """Return the tables of the cluster and their sizes in elements."""
        placed = await self.cluster_map()
        return {name: entry.spec.size for name, entry in placed.tables.items()}

    async def open_table(self, name: str) -> TableClient:
        """Open a table that exists.

        Raises:
            UnknownTable: there is no table of that name; the text lists the tables there are.
        """
        return self._open(name, await self._find(name))

    async def create_table(
        self,
        name: str,
        initial: object,
        *,
        optimizer: Optimizer | None = None,
        microbatches: int | None = None,
        exist_ok: bool = False,
    ) -> TableClient:
        """Create a table and set its first weights.

        Args:
            name: 1 to 200 letters, digits and ``. _ - : /``.
            initial: its weights: an array of any shape, or dicts, lists and tuples of arrays. Pulls
                return the same, and gradients have its shapes; see `paramserver.client.values`.
            optimizer: applies what is pushed: plain SGD with learning rate 0.1 unless given.
            microbatches: None: each push is applied as it comes (asp). A number: an update takes the mean
                gradient of so many `TableClient.push_microbatch` (bsp).
            exist_ok: open the table if there is one of that name, shapes, optimizer and microbatches, so that
                several copies of a program share it. Its weights stay as they are.

        Raises:
            UserError: name, weights, optimizer or microbatches cannot be a table's; nothing was sent.
            NotReady: the cluster has no shard, or had no leader within the timeout.
            TableExists: there is a table of that name, or ``exist_ok`` and it is another.
            Refused: there is no room for one more.

        A creation that fails leaves no table behind, unless the cluster cannot be reached any more.
        """
        check_table_name(name)
        shapes, arrays = take_apart(name, initial)
        given: dict[str, object] = {
            "size": sum(array.size for array in arrays.values()),
            "shapes": shapes,
        }
        if optimizer is not None:
            given["optimizer"] = optimizer
        if microbatches is not None:
            given |= {"consistency": "bsp", "microbatches": microbatches}
        spec = parse_table_spec(name, given)
        value = put_together(spec, join(name, arrays, spec))
        until = self._until()
        creation = 1 + secrets.randbelow((1 << 32) - 1)
        message = CreateTable(name, spec.model_dump(mode="json"), exist_ok, creation)
        if exist_ok:  # never roll back: another client may be using the table already
            with contextlib.suppress(UnknownTable):  # an exclusive creator has rolled it back
                return await self._create(message, value, until)
            return await self._create(message, value, self._until())
        try:
            return await self._create(message, value, until - UNDO_SHARE * self._timeout)
        except BaseException:
            await self._undo(name, creation, until)
            raise

    async def _create(self, message: CreateTable, initial: object, until: float) -> TableClient:
        await self._change(message, until)
        entry = find_table(self._maps.view.map, message.name)
        table = self._open(message.name, entry)
        now = asyncio.get_running_loop().time
        if entry.creation != message.creation:
            # Give the creator half of the remaining time, then fill the slices that are still empty.
            with contextlib.suppress(DeadlineExceeded):
                buffer = PulledTable(entry.spec.size)
                if await table.pull_into(buffer, step=None, timeout=(until - now()) / 2):
                    return table
        await table.initialize(initial, timeout=until - now())
        return table

    async def _undo(self, name: str, creation: int, until: float) -> None:
        """Drop the table of a creation that failed, if it was made and can be dropped in time."""
        with contextlib.suppress(ParamserverError):
            await retry_until(self._maps, until, self._maps.refresh)
            entry = self._maps.view.map.tables.get(name)
            if entry is not None and entry.creation == creation:
                await self._change(DropTable(name=name, attempt=entry.attempt), until)

    async def drop_table(self, name: str) -> None:
        """Drop a table for all clients; its weights and its optimizer's state are lost.

        Raises:
            UnknownTable: there is no table of that name; the text lists the tables there are.
            Refused: a run needs it.
        """
        until = self._until()
        entry = await self._find(name)
        await self._change(DropTable(name=name, attempt=entry.attempt), until)

    async def cluster_map(self) -> ClusterMap:
        """Return the map as a peer knows it now: the tables, and the peers that hold their slices."""
        await retry_until(self._maps, self._until(), self._maps.refresh)
        return self._maps.view.map

    async def _find(self, name: object) -> TableEntry:
        """Return a table's entry in the map; the peer that answers first may be behind."""
        if not isinstance(name, str):
            raise UserError(f"a table's name is text, not {name!r:.50}")
        placed = await self.cluster_map()
        if name not in placed.tables:
            await self._maps.wait_for_newer(placed.serial, MAX_MAP_LAG)
        return find_table(self._maps.view.map, name)

    def _open(self, name: str, entry: TableEntry) -> TableClient:
        """Return a table's client. Each counts its own pushes, so each needs its own incarnation."""
        me = new_identity(self._me.name)
        return TableClient(self._pool, self._maps, name, entry.attempt, me, timeout=self._timeout)

    async def _change(self, message: CreateTable | DropTable, until: float) -> None:
        """Have the leader change the tables, and wait for the map that says so."""
        loop = asyncio.get_running_loop()
        changed: TablesChanged = await retry_until(
            self._maps,
            until,
            lambda left: self._maps.request(message, left),
            (RequestFailed, NotReady),
        )
        if not await self._maps.wait_for_newer(changed.serial - 1, until - loop.time()):
            raise DeadlineExceeded(
                f"table {message.name!r} is in map {changed.serial}, which no peer has yet: "
                f"{self._maps!r}"
            )

    def _until(self) -> float:
        return asyncio.get_running_loop().time() + self._timeout


@contextlib.asynccontextmanager
async def connect(
    address: str,
    *,
    cluster: str = "local",
    secret_file: str | Path | None = None,
    timeout: float = 10.0,
) -> AsyncIterator[Client]:
    """Connect to any peer of a cluster, at ``address`` (host:port, or several: host:port,host:port).

        async with paramserver.connect("127.0.0.1:7000") as client:
            table = await client.create_table("weights", numpy.zeros(10, numpy.float32))
            weights = await table.pull()
            await table.push(gradient)

    ``timeout`` bounds each call, in seconds.

    Raises:
        UserError: address, secret or timeout cannot be one.
        Unreachable: no peer answers at ``address``.
        AuthenticationFailed: the cluster has another name or secret.
    """
    secret = read_secret_file(Path(str(secret_file))) if secret_file is not None else b""
    addresses = [one.strip() for one in str(address).split(",")]
    for one in addresses:
        if not is_peer_address(one):
            raise UserError(f"{one!r:.80} is no address: write host:port, such as 127.0.0.1:7000")
    if not isinstance(timeout, int | float) or not 0 < timeout <= MAX_TIMEOUT:
        raise UserError(
            f"a timeout is a positive number of seconds, {MAX_TIMEOUT:,} at most, not "
            f"{timeout!r:.50}"
        )
    async with open_client(
        Client, addresses, cluster=cluster, secret=secret, timeout=timeout
    ) as found:
        yield found


AnyClient = TypeVar("AnyClient", bound=Client)


@contextlib.asynccontextmanager
async def open_client(
    kind: type[AnyClient],
    addresses: Sequence[str],
    *,
    cluster: str,
    secret: bytes,
    timeout: float,
) -> AsyncIterator[AnyClient]:
    """Connect a client of some ``kind`` to the peers at ``addresses``: see `connect`."""
    me = new_identity(None)
    identity = Identity(cluster, me.name, me.incarnation, "client")
    pool = ConnectionPool(TcpNetwork(identity, secret, idle_timeout=idle_timeout_for(timeout)))
    maps = RemoteMap(pool, addresses)
    try:
        await maps.refresh(timeout)
        yield kind(cluster, pool, maps, me, timeout)
    finally:
        await maps.close()
        await pool.close()

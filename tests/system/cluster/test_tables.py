"""User tables on real peers: network faults, dropping, and recreating."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.cluster.messages import CreateTable
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import RequestFailed, UnknownTable
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import SECRET, cluster
from tests.harness.faults.proxy import Proxy
from tests.harness.virtual_time import takes
from tests.harness.wire import in_virtual_time

ADD = Optimizer(learning_rate=1.0)
"""With learning rate 1, a push subtracts the gradient from the weights."""
SIZE = 50_000
ONES = np.ones(SIZE, np.float32)
ADVERTISED = "127.0.0.2"


class LossyProxy(Proxy):
    """A proxy to a peer. If ``drops_reply`` is set, it drops the next reply and its connection."""

    drops_reply = False

    def _forwarders(self, reader: Any, there: Any, back: Any, writer: Any) -> Any:
        return self._forward(reader, there), self._forward_replies(back, writer)

    async def _forward_replies(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter
    ) -> None:
        while chunk := await source.read(65536):
            await self._unfrozen.wait()
            if self.drops_reply:
                self.drops_reply = False
                return
            sink.write(chunk)
            await sink.drain()


class EmptyTables(Client):
    """A client that can create a table without weights."""

    async def create_empty(self, name: str) -> None:
        spec = TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES).model_dump(mode="json")
        await self._ask_leader(CreateTable(name=name, spec=spec), self._deadline())


def shard(**keys: Any) -> Peer:
    """Return a peer that hosts the coordinator, leads, and holds slices."""
    config = PeerConfig(cluster=ClusterConfig(timeout=4.0, **keys))
    engine = partial(open_optimizer_device, "numpy")
    clock = asyncio.get_running_loop().time
    return Peer(
        config, new_identity("shard"), SECRET, shard=True, open_optimizer_device=engine, clock=clock
    )


@contextlib.asynccontextmanager
async def behind_proxy(timeout: float) -> AsyncIterator[tuple[EmptyTables, LossyProxy]]:
    """Run a shard that is reachable only through a proxy, and a client connected to it."""
    async with shard(advertise=ADVERTISED).running() as peer:
        port = peer.address.rpartition(":")[2]
        proxy = LossyProxy(f"127.0.0.1:{port}", int(port), host=ADVERTISED)
        address = await proxy.start()
        try:
            async with open_client(
                EmptyTables, [address], cluster="local", secret=SECRET, timeout=timeout
            ) as client:
                yield client, proxy
        finally:
            await proxy.close()


async def calls_of(client: EmptyTables) -> dict[str, Callable[[], Awaitable[Any]]]:
    """Return every call of a client and its tables."""
    table = await client.create_table("t", ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES)
    await client.create_table("old", ONES, min_slice_bytes=MIN_SLICE_BYTES)
    await client.create_empty("empty")
    empty = await client.open_table("empty")
    return {
        "push": lambda: table.push(ONES),
        "pull": table.pull,
        "initialize": lambda: empty.initialize(ONES),
        "tables": client.tables,
        "open_table": lambda: client.open_table("t"),
        "create_table": lambda: client.create_table("new", ONES, min_slice_bytes=MIN_SLICE_BYTES),
        "drop_table": lambda: client.drop_table("old"),
    }


@in_virtual_time
async def test_every_call_retries_refused_connections() -> None:
    async with behind_proxy(5.0) as (client, proxy):
        loop = asyncio.get_running_loop()
        for name, call in (await calls_of(client)).items():
            proxy.cut(refuse=True)
            back = loop.call_later(0.2, setattr, proxy, "refuses", False)
            await call()
            assert loop.time() >= back.when(), f"{name} sent no request"
        assert await client.tables() == dict.fromkeys(("empty", "new", "t"), SIZE)
        for name, value in {"t": 0, "empty": 1, "new": 1}.items():
            assert (await (await client.open_table(name)).pull() == value).all(), name


@in_virtual_time
async def test_every_call_times_out_and_names_the_silent_peer() -> None:
    async with behind_proxy(0.8) as (client, proxy):
        calls = await calls_of(client)
        proxy.frozen = True

        async def expect_timeout(call: Callable[[], Awaitable[Any]]) -> None:
            with takes(less_than=0.8 + 0.1), pytest.raises(RequestFailed, match=ADVERTISED):
                await call()

        await asyncio.gather(*map(expect_timeout, calls.values()))


async def test_create_and_push_apply_once_if_the_reply_is_lost() -> None:
    async with behind_proxy(5.0) as (client, proxy):
        proxy.drops_reply = True
        table = await client.create_table("t", ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES)
        assert not proxy.drops_reply
        proxy.drops_reply = True
        assert (await table.push(ONES)).duplicate
        assert not proxy.drops_reply
        assert not (await (await client.open_table("t")).push(ONES)).duplicate, (
            "another client has its own sequence"
        )
        assert (await table.pull() == -1).all()


async def test_client_fails_over_from_its_first_peer() -> None:
    async with cluster(shards=2) as running:
        proxy = Proxy(running.host.address)
        addresses = [await proxy.start()]
        async with open_client(
            Client, addresses, cluster="local", secret=SECRET, timeout=5.0
        ) as client:
            table = await client.create_table(
                "t", ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES
            )
            await proxy.close()
            await table.push(ONES)
            other = await client.create_table("u", ONES, min_slice_bytes=MIN_SLICE_BYTES)
            assert (await other.pull() == 1).all()
            assert await client.tables() == {"t": SIZE, "u": SIZE}
            assert (await (await client.open_table("t")).pull() == 0).all()
            await client.drop_table("t")


async def test_a_dropped_table_frees_its_memory_and_is_unknown_to_all() -> None:
    async with (
        cluster(shards=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=5.0
        ) as client,
        open_client(
            Client, [running.peers[1].address], cluster="local", secret=SECRET, timeout=5.0
        ) as other,
    ):
        mine = await client.create_table("t", ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES)
        theirs = await other.open_table("t")
        await theirs.push(ONES)
        stores = [peer.store for peer in running.peers]
        held = [
            weakref.ref(one.current.array)
            for store in stores
            for one in store.tables["t"].slices.values()
            if one.current is not None
        ]
        assert sum(ref().size for ref in held) == SIZE  # type: ignore[union-attr]
        await client.drop_table("t")
        for call in (lambda: theirs.push(ONES), mine.pull, lambda: client.drop_table("t")):
            with pytest.raises(UnknownTable, match="no table 't'"):
                await call()
        async with asyncio.timeout(30.0):
            while any(ref() is not None for ref in held):
                await asyncio.sleep(0.01)
        again = await client.create_table(
            "t", 2 * ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES
        )
        with pytest.raises(UnknownTable, match="dropped and recreated"):
            await mine.push(ONES)
        with pytest.raises(UnknownTable, match="no table 't' in the cluster|dropped and recreated"):
            await theirs.push(ONES)  # this client may have seen the new table by now
        assert (await again.pull() == 2).all()


async def test_client_reconnects_to_a_restarted_server() -> None:
    async with shard().running() as first:
        port = int(first.address.rpartition(":")[2])
        clients = open_client(Client, [first.address], cluster="local", secret=SECRET, timeout=5.0)
        client = await clients.__aenter__()
        table = await client.create_table("t", ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES)
    async with shard(port=port).running():
        with pytest.raises(UnknownTable, match="no table 't' in the cluster"):
            await table.push(ONES)
        assert await client.tables() == {}
        table = await client.create_table(
            "t", 2 * ONES, optimizer=ADD, min_slice_bytes=MIN_SLICE_BYTES
        )
        await table.push(ONES)
        assert (await table.pull() == 1).all()
        await clients.__aexit__(None, None, None)

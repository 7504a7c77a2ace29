"""Tables of programs on real peers: through faults of the network, dropped, and made anew."""

from __future__ import annotations

import asyncio
import contextlib
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer
from paramserver.base.identity import new_identity
from paramserver.client.capture import CaptureClient
from paramserver.client.connect import Client, open_client
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import RequestFailed, UnknownTable
from paramserver.peer.peer import Peer
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.cluster import CreateTable
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import SECRET, cluster
from tests.harness.faults.proxy import Proxy

ADD = Optimizer(learning_rate=1.0)
"""With learning rate 1 a push takes the gradient from the weights."""
SIZE = 50_000
ONES = np.ones(SIZE, np.float32)
ADVERTISED = "127.0.0.2"


class Way(Proxy):
    """The way to a peer. If it ``loses``, the next answer is lost, and its connection with it."""

    loses = False

    def _ways(self, reader: Any, there: Any, back: Any, writer: Any) -> Any:
        return self._pass(reader, there), self._answers(back, writer)

    async def _answers(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while chunk := await source.read(65536):
            await self._moving.wait()
            if self.loses:
                self.loses = False
                return
            sink.write(chunk)
            await sink.drain()


class Whole(Client):
    """A client that captures and restores whole tables, as the driver of a run does."""

    async def open(self, name: str) -> CaptureClient:
        entry = await self._find(name)
        return CaptureClient(
            self._pool, self._maps, name, entry.attempt, self._me, timeout=self._timeout
        )

    async def create_empty(self, name: str) -> None:
        spec = TableSpec(size=SIZE).model_dump(mode="json")
        await self._change(CreateTable(name=name, spec=spec), self._until())


def shard(**keys: Any) -> Peer:
    """Return a peer that hosts the coordinator, leads, and holds slices."""
    config = PeerConfig(cluster=ClusterConfig(timeout=4.0, **keys))
    engine = partial(open_optimizer_device, "numpy")
    return Peer(config, new_identity("shard"), SECRET, shard=True, open_optimizer_device=engine)


@contextlib.asynccontextmanager
async def away(timeout: float) -> AsyncIterator[tuple[Whole, Way]]:
    """Run a shard that can be reached on one way only, and a client there."""
    async with shard(advertise=ADVERTISED).running() as peer:
        port = peer.address.rpartition(":")[2]
        way = Way(f"127.0.0.1:{port}", int(port), host=ADVERTISED)
        address = await way.start()
        try:
            async with open_client(
                Whole, [address], cluster="local", secret=SECRET, timeout=timeout
            ) as client:
                yield client, way
        finally:
            await way.close()


async def calls_of(client: Whole) -> dict[str, Callable[[], Awaitable[Any]]]:
    """Return every call of a client and its tables."""
    table = await client.create_table("t", ONES, optimizer=ADD)
    await client.create_table("old", ONES)
    await client.create_empty("empty")
    await client.create_empty("copy")
    whole, copy = await client.open("t"), await client.open("copy")
    empty = await client.open_table("empty")
    state = await whole.capture(None, timeout=5.0)
    return {
        "push": lambda: table.push(ONES),
        "pull": table.pull,
        "initialize": lambda: empty.initialize(ONES),
        "capture": lambda: whole.capture(None, timeout=5.0),
        "restore": lambda: copy.restore(state, timeout=client._timeout),
        "tables": client.tables,
        "open_table": lambda: client.open_table("t"),
        "create_table": lambda: client.create_table("new", ONES),
        "drop_table": lambda: client.drop_table("old"),
    }


async def test_every_call_outlives_a_peer_that_refuses_connections_for_a_moment() -> None:
    async with away(5.0) as (client, way):
        loop = asyncio.get_running_loop()
        for name, call in (await calls_of(client)).items():
            way.cut(refuse=True)
            back = loop.call_later(0.2, setattr, way, "refuses", False)
            await call()
            assert loop.time() >= back.when(), f"{name} asked nobody"
        assert await client.tables() == dict.fromkeys(("copy", "empty", "new", "t"), SIZE)
        for name, value in {"t": 0, "copy": 1, "empty": 1, "new": 1}.items():
            assert (await (await client.open_table(name)).pull() == value).all(), name


async def test_every_call_ends_in_time_and_names_the_silent_peer() -> None:
    async with away(0.8) as (client, way):
        calls = await calls_of(client)
        way.frozen = True

        async def late(name: str, call: Callable[[], Awaitable[Any]]) -> None:
            began = time.monotonic()
            with pytest.raises(RequestFailed, match=ADVERTISED):
                await call()
            assert time.monotonic() - began < 0.8 + 0.5, name

        await asyncio.gather(*(late(name, call) for name, call in calls.items()))


async def test_a_creation_or_push_whose_answer_is_lost_counts_once() -> None:
    async with away(5.0) as (client, way):
        way.loses = True
        table = await client.create_table("t", ONES, optimizer=ADD)
        assert not way.loses
        way.loses = True
        assert (await table.push(ONES)).duplicate
        assert not way.loses
        assert not (await (await client.open_table("t")).push(ONES)).duplicate, "another client's"
        assert (await table.pull() == -1).all()


async def test_a_client_outlives_the_peer_that_it_first_connected_to() -> None:
    async with cluster(shards=2) as running:
        way = Proxy(running.host.address)
        addresses = [await way.start()]
        async with open_client(
            Client, addresses, cluster="local", secret=SECRET, timeout=5.0
        ) as client:
            table = await client.create_table("t", ONES, optimizer=ADD)
            await way.close()
            await table.push(ONES)
            other = await client.create_table("u", ONES)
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
        mine = await client.create_table("t", ONES, optimizer=ADD)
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
            with pytest.raises(UnknownTable, match="no table 't' in the cluster; there are none"):
                await call()
        async with asyncio.timeout(5.0):
            while any(ref() is not None for ref in held):
                await asyncio.sleep(0.01)
        again = await client.create_table("t", 2 * ONES, optimizer=ADD)
        with pytest.raises(UnknownTable, match="dropped and made anew"):
            await mine.push(ONES)
        with pytest.raises(UnknownTable, match="no table 't' in the cluster|dropped and made anew"):
            await theirs.push(ONES)  # this client may have seen the new table by now
        assert (await again.pull() == 2).all()


async def test_a_client_goes_on_with_a_server_that_was_started_anew() -> None:
    async with shard().running() as first:
        port = int(first.address.rpartition(":")[2])
        clients = open_client(Client, [first.address], cluster="local", secret=SECRET, timeout=5.0)
        client = await clients.__aenter__()
        table = await client.create_table("t", ONES, optimizer=ADD)
    async with shard(port=port).running():
        with pytest.raises(UnknownTable, match="no table 't' in the cluster"):
            await table.push(ONES)
        assert await client.tables() == {}
        table = await client.create_table("t", 2 * ONES, optimizer=ADD)
        await table.push(ONES)
        assert (await table.pull() == 1).all()
        await clients.__aexit__(None, None, None)

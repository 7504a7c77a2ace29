"""A ZooKeeper connection that fails: it has just closed, or the server sends an error."""

from __future__ import annotations

import asyncio
import struct

import pytest
from aiozk import protocol

from paramserver.coordination.store.zookeeper_connection import (
    SessionRecord,
    ZooKeeperConnection,
)
from paramserver.errors import ConnectionLost
from tests.harness.wire import both_loops


@both_loops
async def test_request_on_a_just_closed_connection_raises_connection_lost() -> None:
    async def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        host, port = server.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(host, port)
        connection = ZooKeeperConnection(
            reader, writer, host, SessionRecord(), on_event=lambda _: None, on_end=lambda: None
        )
        writer.close()
        await writer.wait_closed()
        asked = asyncio.create_task(connection.call(protocol.SyncRequest(path="/"), "/"))
        await asyncio.sleep(0)
        connection.start()
        with pytest.raises(ConnectionLost, match="connection closed"):
            await asked


@pytest.mark.parametrize(
    ("code", "name"), [(-124, "SessionClosedRequireSaslAuth"), (-6, "Unimplemented")]
)
async def test_error_of_the_server_is_named(code: int, name: str) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _, xid = struct.unpack("!ii", await reader.readexactly(8))
        writer.write(struct.pack("!iiqi", 16, xid, 0, code))
        await reader.read()
        writer.close()
        await writer.wait_closed()
        has_closed.set()

    has_closed = asyncio.Event()
    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        host, port = server.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(host, port)
        connection = ZooKeeperConnection(
            reader, writer, host, SessionRecord(), on_event=lambda _: None, on_end=lambda: None
        )
        connection.start()
        with pytest.raises(ConnectionLost, match=f"error {name}"):
            await connection.call(protocol.SyncRequest(path="/"), "/")
        await has_closed.wait()

"""A connection to ZooKeeper that has ended, before its reader has noticed."""

from __future__ import annotations

import asyncio

import pytest
from aiozk import protocol

from paramserver.coordination.store.zookeeper_connection import SessionRecord, ZooKeeperConnection
from paramserver.errors import ConnectionLost
from tests.harness.wire import both_loops


@both_loops
async def test_a_request_over_a_connection_that_has_just_ended_fails_as_any_other() -> None:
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
        with pytest.raises(ConnectionLost, match="it ended"):
            await asked

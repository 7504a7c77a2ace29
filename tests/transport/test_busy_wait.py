"""A server polls between a client's quick requests, and at no other time."""

import pytest

from paramserver.base import busy_wait
from paramserver.rpc.wire.handshake import Identity
from tests.harness.wire import (
    SECONDS,
    Query,
    both_loops,
    connected,
    reply_with_size,
    serving,
    until,
)


@pytest.mark.parametrize("kind", ["client", "peer"])
@both_loops
async def test_a_server_polls_only_for_a_client_that_has_been_quick(kind, monkeypatch):
    now = 0.0
    monkeypatch.setattr(busy_wait, "perf_counter", lambda: now)
    async with (
        serving(reply_with_size) as server,
        connected(server.address, identity=Identity("north", "other", 2, kind)) as channel,
    ):
        (served,) = server.connections
        polls = []
        for pause in 0.5, 2.0, 0.5, 2.0:
            await channel.request(Query("word"), timeout=SECONDS)
            polls.append(served._is_polling)
            now += pause * busy_wait.MAX_BUSY_WAIT
        assert polls == [False, kind == "client"] * 2
        await until(lambda: not served._is_polling)

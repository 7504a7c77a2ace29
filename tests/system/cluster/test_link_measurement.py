"""The measurement of a link's rate."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.errors import BadMessage
from paramserver.monitor.doctor.measurement import measure_rate
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES, BytesRequest
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from tests.harness.cluster import SECRET, cluster


async def test_huge_reply_is_refused() -> None:
    async with cluster() as running:
        network = TcpNetwork(Identity("local", "greedy", 1, "client"), SECRET)
        channel = await network.connect(running.host.address, 30.0)
        try:
            with pytest.raises(BadMessage, match="at most"):
                await channel.request(BytesRequest(MAX_REPLY_BYTES + 1), timeout=30.0)
        finally:
            await channel.close()


@pytest.mark.parametrize(("rate", "trip"), [(1e4, 0.3), (12e6, 0.05), (1e9, 0.0002), (1e9, 0.1)])
async def test_rate_excludes_the_round_trip(rate: float, trip: float) -> None:
    async def transfer(size: int) -> float:
        return await asyncio.sleep(0, trip + size / rate)

    assert await measure_rate(transfer, trip) == pytest.approx(rate)

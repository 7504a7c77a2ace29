"""The measurement of a link's rate."""

from __future__ import annotations

import pytest

from paramserver.errors import BadMessage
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

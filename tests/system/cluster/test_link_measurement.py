"""`paramserver plan --join` counts a cluster's peers, and measures the links to them."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.config.sections import ClusterConfig
from paramserver.errors import BadMessage, NotReady
from paramserver.monitor.doctor.links import measure_cluster
from paramserver.monitor.doctor.measurement import measure_rate
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES, BytesRequest
from paramserver.monitor.planning.traffic import Cluster
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from tests.harness.cluster import SECRET, cluster


async def test_peers_are_counted_and_tell_their_replicas() -> None:
    async with cluster(both=1, shards=1, workers=2, replicas=3, timeout=30.0) as running:
        measured = await measure_cluster(ClusterConfig(timeout=30.0), running.host.address, SECRET)
    assert measured.cluster == Cluster(workers=3, shards=2, replicas=3, colocated=True)
    assert list(measured.links) == ["shard-1"], "one per host"
    assert min(measured.link) > 0


async def test_cluster_without_a_shard_is_refused_and_so_is_a_huge_reply() -> None:
    async with cluster() as running:
        with pytest.raises(NotReady, match="has no shard"):
            await measure_cluster(ClusterConfig(), running.host.address, SECRET)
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

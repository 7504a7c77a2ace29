"""Measures the links between this machine and the shards of a running cluster."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from paramserver.base.identity import new_identity
from paramserver.client.operator import list_members
from paramserver.cluster.coordination.members import MemberInfo
from paramserver.config.address import split_address
from paramserver.config.sections import ClusterConfig
from paramserver.errors import NotReady, ParamserverError
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES, BytesRequest, GetReplicas
from paramserver.monitor.planning.timings import Link
from paramserver.monitor.planning.traffic import Cluster
from paramserver.rpc.network import Channel
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity

MAX_PEERS = 3
"""The most peers to measure. They take turns, because they share this machine's link."""
TRIPS = 5
FIRST_BYTES = 32 << 10
TRANSFER_SECONDS, TRANSFER_TRIPS = 0.15, 4
"""Transfers grow until one takes this many seconds and round trips, which ends TCP's slow start."""


class MeasuredCluster(NamedTuple):
    """A ``cluster``, and the slowest of the ``links`` that were measured, by peer."""

    cluster: Cluster
    links: dict[str, Link]

    @property
    def link(self) -> Link:
        """The lowest rate, with the longest round trip."""
        rates, round_trips = zip(*self.links.values(), strict=True)
        return Link(min(rates), max(round_trips))


async def measure_cluster(
    config: ClusterConfig, join: str | None, secret: bytes
) -> MeasuredCluster:
    """Count a cluster's peers, and measure the links to a few of them, in a second or two each.

    Args:
        config: The cluster's configuration.
        join: The address of the embedded coordinator; if None, the configured ZooKeeper is used.
        secret: The cluster's secret.

    Raises:
        NotReady: The cluster has no shard, or a shard is unreachable.
    """
    members = sorted(await list_members(config, join, secret), key=lambda member: member.name)
    staying = [member for member in members if not member.leaving]
    shards = [member for member in staying if "shard" in member.roles]
    workers = [member for member in staying if "worker" in member.roles]
    if not shards:
        raise NotReady(f"cluster {config.name} has no shard: run `paramserver start`")
    network = TcpNetwork(Identity(config.name, *new_identity(None), "client"), secret, config.tls)
    links, replicas = {}, config.replicas
    # A shard on this machine says nothing about the network, so one worker elsewhere is tried too.
    elsewhere = [worker for worker in workers if _host(worker) not in map(_host, shards)]
    for member in [*elsewhere[:1], *_one_per_host(shards)]:
        try:
            channel = await network.connect(member.address, config.timeout)
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_callback(channel.close)
                replicas = (await channel.request(GetReplicas(), timeout=config.timeout)).replicas
                links[member.name] = await _measure(channel, config.timeout)
        except ParamserverError as error:
            if member in shards:  # a worker may be behind NAT
                raise NotReady(f"cannot measure the link to shard {member.name}: {error}") from None
    colocated = {*map(_host, shards)} <= {*map(_host, workers)}
    return MeasuredCluster(Cluster(len(workers), len(shards), replicas, colocated), links)


def _host(member: MemberInfo) -> str:
    return split_address(member.address)[0]


def _one_per_host(members: Sequence[MemberInfo]) -> list[MemberInfo]:
    return list({_host(member): member for member in members}.values())[:MAX_PEERS]


async def _measure(channel: Channel, timeout: float) -> Link:
    """Return the round trip, and the rate of the slower direction."""
    memory = memoryview(bytearray(MAX_REPLY_BYTES))

    async def seconds(sent: int, received: int) -> float:
        start = time.perf_counter()
        await channel.request(
            BytesRequest(received), [memory[:sent]], into=[memory[:received]], timeout=timeout
        )
        return time.perf_counter() - start

    trip = statistics.median([await seconds(0, 0) for _ in range(TRIPS)])
    down = await measure_rate(lambda size: seconds(0, size), trip)
    return Link(min(down, await measure_rate(lambda size: seconds(size, 0), trip)), trip)


async def measure_rate(transfer: Callable[[int], Awaitable[float]], trip: float) -> float:
    """Return the bytes per second of ``transfer``, which returns its seconds for a size in bytes."""
    size, enough = FIRST_BYTES, max(TRANSFER_SECONDS, TRANSFER_TRIPS * trip)
    while (seconds := await transfer(size)) < enough and size < MAX_REPLY_BYTES:
        size = min(size * (4 if seconds < enough / 2 else 2), MAX_REPLY_BYTES)
    seconds = min(seconds, await transfer(size))
    return size / max(seconds - trip, seconds / 10)

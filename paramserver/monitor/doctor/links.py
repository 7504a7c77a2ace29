"""Measures the links between this machine and the shards of a running cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.base import new_identity
from paramserver.client import list_members
from paramserver.cluster import MemberInfo
from paramserver.config import ClusterConfig, ClusterSecret, split_address
from paramserver.errors import NotReady, ParamserverError
from paramserver.monitor.doctor.measurement import measure_link
from paramserver.monitor.doctor.messages import BytesRequest
from paramserver.monitor.planning.timings import Link
from paramserver.monitor.planning.traffic import Cluster
from paramserver.rpc import Identity, TcpNetwork

MAX_PEERS = 3
"""The most peers to measure. They take turns, because they share this machine's link."""


class MeasuredCluster(NamedTuple):
    """The size of a running ``cluster``, and the measured ``links`` to some of its peers, by name."""

    cluster: Cluster
    links: dict[str, Link]

    @property
    def link(self) -> Link:
        """The worst case of all links, which combines the lowest rate and the longest round trip."""
        rates, round_trips = zip(*self.links.values(), strict=True)
        return Link(min(rates), max(round_trips))


async def measure_cluster(
    config: ClusterConfig, join: str | None, secret: ClusterSecret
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
                replicas = (await channel.request(BytesRequest(0), timeout=config.timeout)).replicas
                links[member.name] = await measure_link(channel, config.timeout)
        except ParamserverError as error:
            if member in shards:  # a worker may be behind NAT
                raise NotReady(f"cannot measure the link to shard {member.name}: {error}") from None
    colocated = {*map(_host, shards)} <= {*map(_host, workers)}
    return MeasuredCluster(Cluster(len(workers), len(shards), replicas, colocated), links)


def _host(member: MemberInfo) -> str:
    return split_address(member.address)[0]


def _one_per_host(members: Sequence[MemberInfo]) -> list[MemberInfo]:
    return list({_host(member): member for member in members}.values())[:MAX_PEERS]

"""Joining a cluster: the advertised address, authentication with members, and registration."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Sequence

from paramserver.base import (
    PREDECESSOR_WAIT_SESSIONS,
    PROBE_TIMEOUT,
    STORE_RETRY_DELAY,
    PeerId,
    reachable_address,
)
from paramserver.config import ClusterConfig, parse_address, split_address
from paramserver.coordination import MemberInfo, Members
from paramserver.errors import (
    ConfigurationError,
    NodeExists,
    NotReady,
    ParamserverError,
    RequestFailed,
)
from paramserver.rpc import ConnectionPool

log = logging.getLogger(__name__)

WILDCARDS = ("0.0.0.0", "::")
"""Bind addresses that mean all interfaces; other peers cannot connect to them."""

MAX_MEMBERS_TRIED = 3
"""Maximum number of members that a new peer tries to authenticate with before registering."""

ADDRESS_ADVICE = "an address that the other machines can reach, in --listen or cluster.advertise"


def coordinator_hosts(cluster: ClusterConfig, join: str | None) -> list[str]:
    """Return the hosts that a peer connects to in order to reach the coordinator.

    These are the host of the address ``join`` if it is given, and otherwise ZooKeeper's hosts. The list
    is empty for a peer that hosts the coordinator itself.
    """
    if join is not None:
        return [split_address(join)[0]]
    zookeeper = cluster.zookeeper.address
    return [host for host, _ in parse_address(zookeeper).hosts] if zookeeper else []


async def advertised_host(cluster: ClusterConfig, join: str | None) -> str:
    """Return the host at which other peers should connect to a peer with this configuration.

    A peer that listens on all interfaces advertises the IP address with which it reaches the
    coordinator. Its machine's name would need DNS, and several machines may have the same name.

    Args:
        cluster: The peer's configuration.
        join: ``host:port`` of the peer that hosts the coordinator, if another peer does.

    Raises:
        ConfigurationError: ``cluster.advertise`` has a port, but the peer's own is left to chance.
    """
    if cluster.advertise_port is not None and cluster.port == 0:
        raise ConfigurationError(
            f"cluster.advertise: {cluster.advertise} cannot lead to a peer that listens on a random "
            "port: give the port to which it is forwarded, in --listen or cluster.port"
        )
    if cluster.advertise is not None or cluster.host not in WILDCARDS:
        return cluster.advertise_host or cluster.host
    family = socket.AF_INET6 if ":" in cluster.host else socket.AF_INET
    return await asyncio.to_thread(reachable_address, coordinator_hosts(cluster, join), family)


async def verify_membership(
    me: PeerId, members: Members, pool: ConnectionPool, *, join: str | None, timeout: float
) -> None:
    """Check that the cluster's members accept this peer; call this before `register`.

    The peer connects to the newest members until one accepts its handshake. The check also passes if
    none of them responds.

    Any process with write access to ZooKeeper can register there. Only the shared secret, which
    both sides prove in the handshake, makes it a peer of the cluster.

    Raises:
        NotReady: Members responded but none accepted this peer, for example because of a wrong
            secret; or the peer at ``join`` advertises an address that this machine cannot use.
    """
    others = [member for member in await members.read() if member.name != me.name]
    if join is not None and all(other.address != join for other in others):
        await _verify_coordinator_address(join, others, pool, timeout)
    rejection: NotReady | None = None
    for other in others[-MAX_MEMBERS_TRIED:]:
        try:
            await pool.connection(other.address, min(PROBE_TIMEOUT, timeout))
        except RequestFailed as error:
            log.debug("cannot connect to %s: %s", other.name, error)
        except NotReady as error:
            rejection = error
        else:
            return
    if rejection is not None:
        raise rejection


async def _verify_coordinator_address(
    join: str, others: Sequence[MemberInfo], pool: ConnectionPool, timeout: float
) -> None:
    """Check that the peer that answers at ``join`` also answers at the address that it advertises.

    That peer has no coordinator to choose its address by, so on a machine with several networks it may
    have chosen the wrong one. Joining would then succeed, but every later request would fail.
    """
    with contextlib.suppress(RequestFailed):  # the session with the coordinator handles an outage
        name = (await pool.connection(join, timeout)).remote.name
        # A driver holds no slices and never leads, so ``join`` is enough to reach it.
        for host in (one for one in others if one.name == name and not one.driver):
            with contextlib.suppress(RequestFailed, NotReady):
                if (await pool.connection(host.address, timeout)).remote.name == name:
                    return
            raise NotReady(
                f"{name} answers at {join}, but not at {host.address}, which it advertises: "
                f"restart it with {ADDRESS_ADVICE}"
            )


async def find_default_storage(
    join: str, members: Members, pool: ConnectionPool, timeout: float
) -> str | None:
    """Return the path of the default storage that the peer at ``join`` provides, if it has one.

    Raises:
        NotReady: That peer is unreachable, or has not registered within ``timeout`` seconds.
    """
    try:
        async with asyncio.timeout(timeout):
            name = (await pool.connection(join, timeout)).remote.name
            while True:  # it accepts connections a moment before it registers
                for member in await members.read():
                    if member.name == name:
                        return member.default_storage
                await asyncio.sleep(STORE_RETRY_DELAY)
    except (TimeoutError, ParamserverError) as error:
        reason = str(error) or f"the peer at {join} has not registered in {timeout:g} s"
        raise NotReady(f"cannot join the cluster: {reason}") from error


def _collide(one: MemberInfo, other: MemberInfo) -> bool:
    """Return True if two peers have one address, and either is a shard.

    Workers and drivers need not be reachable, so those of two machines may share a loopback address.
    """
    has_shard = "shard" in (*one.roles, *other.roles)
    return has_shard and one.address == other.address and one.name != other.name


async def register(info: MemberInfo, members: Members, *, session_timeout: float) -> None:
    """Register this peer as a cluster member.

    Raises:
        NotReady: Another member has the same name, or the same address.
        ConfigurationError: Only one of this shard and another shard has ``cluster.storage`` set.
    """
    known = await members.read()
    if "shard" in info.roles:
        for other in known:
            differs = (
                bool(other.storage) != bool(info.storage)
                or other.has_cluster_storage != info.has_cluster_storage
            )
            if "shard" in other.roles and other.name != info.name and differs:
                raise ConfigurationError(
                    f"cluster.storage differs between {info.name} and {other.name}: set it on all "
                    "shards or on none"
                )
    # A peer that has crashed at this address stays a member until its session expires.
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PREDECESSOR_WAIT_SESSIONS * session_timeout
    while rival := next((other for other in known if _collide(info, other)), None):
        if loop.time() > deadline:
            raise NotReady(
                f"{rival.name} advertises {info.address} too, so this peer would connect to itself "
                f"instead: give each peer {ADDRESS_ADVICE}"
            )
        await asyncio.sleep(STORE_RETRY_DELAY)
        known = await members.read()
    try:
        await members.register(info)
    except NodeExists as error:
        raise NotReady(str(error)) from error

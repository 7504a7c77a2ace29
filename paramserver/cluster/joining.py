"""Joining a cluster: the advertised address, authentication with members, and registration."""

from __future__ import annotations

import logging
import socket

from paramserver.base import PROBE_TIMEOUT, PeerId
from paramserver.cluster.coordination.coordinator import MemberInfo
from paramserver.cluster.coordination.members import Members
from paramserver.config import join_address
from paramserver.errors import ConfigurationError, NodeExists, NotReady, RequestFailed
from paramserver.rpc import ConnectionPool

log = logging.getLogger(__name__)

WILDCARDS = ("0.0.0.0", "::")
"""Bind addresses that mean all interfaces; other peers cannot connect to them."""

MAX_MEMBERS_TRIED = 3
"""Maximum number of members that a new peer tries to authenticate with before registering."""


def announced_address(bound: str, host: str, advertise: str | None) -> str:
    """Return the ``host:port`` at which other peers should connect to this peer.

    Args:
        bound: The ``host:port`` that the listener is bound to.
        host: The configured bind host. A wildcard is replaced by the machine's hostname.
        advertise: A host that overrides the bound one.
    """
    if advertise is None and host in WILDCARDS:
        advertise = socket.gethostname()
    return bound if advertise is None else join_address(advertise, int(bound.rpartition(":")[2]))


async def verify_membership(
    me: PeerId, members: Members, pool: ConnectionPool, *, timeout: float
) -> None:
    """Connect to the newest members until one accepts this peer's handshake.

    Any process with write access to ZooKeeper can register there. Only the shared secret, which
    both sides prove in the handshake, makes it a peer of the cluster.

    Raises:
        NotReady: Members responded but none accepted this peer, for example because of a wrong
            secret.
    """
    others = [member for member in await members.read() if member.name != me.name]
    others.sort(key=lambda member: member.incarnation)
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


async def register(info: MemberInfo, members: Members) -> None:
    """Register this peer as a cluster member.

    Raises:
        NotReady: Another member has the same name.
        ConfigurationError: This shard has a storage and another has none, or the other way around.
    """
    for other in await members.read() if "shard" in info.roles else ():
        differs = bool(other.storage) != bool(info.storage)
        if "shard" in other.roles and other.name != info.name and differs:
            raise ConfigurationError(
                f"cluster.storage is set on {info.name if info.storage else other.name}, but not on "
                f"{other.name if info.storage else info.name}: set it on all shards or on none"
            )
    try:
        await members.register(info)
    except NodeExists as error:
        raise NotReady(str(error)) from error

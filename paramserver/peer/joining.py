"""How a peer joins: the address that it announces, and the proof that it belongs to the cluster."""

from __future__ import annotations

import logging
import socket

from paramserver.base.identity import PeerId
from paramserver.base.timing import PROBE_TIMEOUT
from paramserver.config.address import join_address
from paramserver.coordination.coordinator import MemberInfo
from paramserver.coordination.members import Members
from paramserver.errors import NodeExists, NotReady, RequestFailed
from paramserver.transport.pool import ConnectionPool

log = logging.getLogger(__name__)

WILDCARDS = ("0.0.0.0", "::")
"""Hosts to listen at that stand for every address of the machine; no other peer can connect to them."""

MAX_MEMBERS_TRIED = 3
"""The most members that a new peer connects to before it registers."""


def announced_address(bound: str, host: str, advertise: str | None) -> str:
    """Return the address that other peers connect to: ``advertise``, or else ``host``, with the port.

    ``bound`` is host:port as the peer listens. The machine's name replaces a wildcard host.
    """
    if advertise is None and host in WILDCARDS:
        advertise = socket.gethostname()
    return bound if advertise is None else join_address(advertise, int(bound.rpartition(":")[2]))


async def verify_membership(
    me: PeerId, members: Members, pool: ConnectionPool, *, timeout: float
) -> None:
    """Connect to the newest members until one accepts this peer.

    Any process that may write to a ZooKeeper can register there. The secret, which both sides prove
    when they connect, is what makes a process a peer of the cluster.

    Raises:
        NotReady: members answer, and none accepts this peer, as with another secret.
    """
    others = [member for member in await members.read() if member.name != me.name]
    others.sort(key=lambda member: member.incarnation)
    rejection: NotReady | None = None
    for other in others[-MAX_MEMBERS_TRIED:]:
        try:
            await pool.connection(other.address, min(PROBE_TIMEOUT, timeout))
        except RequestFailed as error:
            log.debug("%s does not answer: %s", other.name, error)
        except NotReady as error:
            rejection = error
        else:
            return
    if rejection is not None:
        raise rejection


async def register(info: MemberInfo, members: Members) -> None:
    """Make this peer a member, which every other peer sees.

    Raises:
        NotReady: another peer of this name is a member.
    """
    try:
        await members.register(info)
    except NodeExists as error:
        raise NotReady(str(error)) from error

"""Decides to which peers a run's driver forwards connections; see `paramserver.rpc.tcp.gateway`."""

from __future__ import annotations

import contextlib

from paramserver.base import PeerId
from paramserver.config import ClusterConfig, is_loopback, join_address
from paramserver.coordination import Coordinator
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool

_LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}


async def locate_neighbor(
    address: str, coordinator: Coordinator, pool: ConnectionPool, cluster: ClusterConfig
) -> str | None:
    """Return the address to which the gateway should forward a connection for ``address``.

    The result is None unless ``address`` belongs to a member of the cluster.

    A member may register any address, such as that of a database on this machine. So an address counts
    only if that member has answered the handshake there.

    Args:
        address: The address that a client asks for.
        coordinator: The cluster's membership.
        pool: This peer's connections.
        cluster: This peer's configuration.
    """
    own = coordinator.members.own_info
    members = coordinator.members.current.values()
    host, _, port = address.rpartition(":")
    claimants = {member.id for member in members if member.address == address}
    if own is None or not claimants:
        return None
    candidates = [address]
    if host == own.host or is_loopback(host):
        # The advertised host may be a NAT's, which forwards only the driver's port.
        bound = _LOOPBACK_OF_WILDCARD.get(cluster.host, cluster.host)
        candidates.insert(0, join_address(bound, int(port)))
    for candidate in dict.fromkeys(candidates):
        with contextlib.suppress(ParamserverError):
            remote = (await pool.connection(candidate, cluster.timeout)).remote
            if PeerId(remote.name, remote.incarnation) in claimants:
                return candidate
    return None

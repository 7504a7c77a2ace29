"""Connecting to the coordinator of a cluster: as a member, or to look in from outside."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator

from paramserver.base.clock import Clock
from paramserver.config.sections import ClusterConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.store.interface import CoordinationStore
from paramserver.coordination.store.remote import open_remote
from paramserver.errors import NotReady, Unavailable, Unsupported
from paramserver.transport.network import Network


async def open_store(
    cluster: ClusterConfig,
    join: str | None,
    network: Network,
    *,
    create_chroot: bool = True,
    clock: Clock = time.monotonic,
) -> CoordinationStore:
    """Connect to the coordinator of another process: at ``join``, else the ZooKeeper configured.

    If ``create_chroot``, the path of ZooKeeper's address is made in case it is missing.

    Raises:
        NotReady: it cannot be reached within the timeout, or refuses this peer.
        AuthenticationFailed: it does not take the secret, or the credentials.
    """
    try:
        if join is None:
            # Its import would take a tenth of the start of peers that meet without a ZooKeeper.
            from paramserver.coordination.store.ensemble import open_zookeeper

            return await open_zookeeper(
                cluster, timeout=cluster.timeout, create_chroot=create_chroot, clock=clock
            )
        return await open_remote(
            join,
            network,
            session_timeout=cluster.session_timeout,
            timeout=cluster.timeout,
            clock=clock,
        )
    except Unavailable as error:
        raise NotReady(str(error)) from error


@contextlib.asynccontextmanager
async def connect_observer(
    cluster: ClusterConfig, join: str | None, network: Network
) -> AsyncIterator[Coordinator]:
    """Read a cluster's coordinator without being a member.

    Raises:
        NotReady: it cannot be reached, or no longer.
        AuthenticationFailed: it does not take the secret, or the credentials.
    """
    try:
        store = await open_store(cluster, join, network, create_chroot=False)
        coordinator = Coordinator(store, cluster=cluster.name, generation=cluster.generation)
        try:
            if not await coordinator.records.exist():
                raise NotReady(
                    f"there is no cluster {cluster.name!r} of generation {cluster.generation} at "
                    f"{store.host}: check cluster.name, cluster.generation and the path"
                )
            yield coordinator
        finally:
            await coordinator.close()
    except Unsupported as error:
        raise NotReady(
            f"{join} hosts no coordinator: give --zookeeper, or --join with the peer that does"
        ) from error
    except Unavailable as error:
        raise NotReady(str(error)) from error

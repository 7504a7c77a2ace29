"""Connect to a cluster's coordinator, as a member or as an observer."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator

from paramserver.base import Clock
from paramserver.config import ClusterConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.store.remote import open_remote
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import NotReady, Unavailable, Unsupported
from paramserver.rpc import Network


async def open_store(
    cluster: ClusterConfig,
    join: str | None,
    network: Network,
    *,
    timeout: float,
    create_chroot: bool = True,
    clock: Clock = time.monotonic,
) -> CoordinationStore:
    """Open a session with a coordination store that another process hosts.

    Args:
        cluster: Timeouts and the ZooKeeper configuration.
        join: host:port of the peer that hosts the store, or None to use ZooKeeper.
        network: Transport used to reach ``join``.
        timeout: Seconds to keep trying to connect.
        create_chroot: Create the ZooKeeper chroot path if it is missing.
        clock: Monotonic time source, in seconds.

    Raises:
        NotReady: The store is unreachable for ``timeout`` seconds, or rejects this peer.
        AuthenticationFailed: The secret or the ZooKeeper credentials were rejected.
    """
    try:
        if join is None:
            # Imported lazily: it would add 10% to the startup time of peers without ZooKeeper.
            from paramserver.coordination.store.ensemble import open_zookeeper

            return await open_zookeeper(
                cluster, timeout=timeout, create_chroot=create_chroot, clock=clock
            )
        return await open_remote(
            join, network, session_timeout=cluster.session_timeout, timeout=timeout, clock=clock
        )
    except Unavailable as error:
        raise NotReady(str(error)) from error


@contextlib.asynccontextmanager
async def connect_observer(
    cluster: ClusterConfig, join: str | None, network: Network
) -> AsyncIterator[Coordinator]:
    """Yield a cluster's `Coordinator` without registering as a member.

    The arguments are those of `open_store`.

    Raises:
        NotReady: The cluster does not exist, or its store is or becomes unreachable.
        AuthenticationFailed: The secret or the ZooKeeper credentials were rejected.
    """
    try:
        store = await open_store(
            cluster, join, network, timeout=cluster.timeout, create_chroot=False
        )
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
            f"{join} hosts no coordinator: give --zookeeper, or --join the peer that hosts it"
        ) from error
    except Unavailable as error:
        raise NotReady(str(error)) from error

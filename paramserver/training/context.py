"""The interface between a peer and the driver or worker that runs in it.

`paramserver.peer` builds on this package, so drivers and workers cannot import `Peer`. They receive it
as a `PeerContext`, and the peer in turn knows a worker only as a `Role`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

import paramserver.coordination
import paramserver.scheduler
import paramserver.shard
from paramserver.base import POLL_INTERVAL, PeerId
from paramserver.client import Router
from paramserver.cluster import LocalMap, MapView
from paramserver.config import PeerConfig, RunSpec, WorkerScope
from paramserver.errors import ParamserverError
from paramserver.files import FileServer
from paramserver.rpc import ConnectionPool, Handler, RequestMessage

log = logging.getLogger(__name__)


class PeerContext(Protocol):
    """The parts of a peer that a driver or a worker may use."""

    @property
    def config(self) -> PeerConfig:
        """The peer's configuration."""

    @property
    def handlers(self) -> dict[type, Handler]:
        """The handler of each request class that the peer serves; a component adds its own."""

    @property
    def files(self) -> FileServer:
        """The peer's file server, to which a component adds its stores."""

    @property
    def me(self) -> PeerId:
        """The peer's name and incarnation."""

    @property
    def address(self) -> str:
        """The address that the peer advertises, as ``host:port``."""

    @property
    def roles(self) -> tuple[str, ...]:
        """The names of all roles of the peer."""

    @property
    def pool(self) -> ConnectionPool:
        """The peer's connections to other peers."""

    @property
    def blob_pool(self) -> ConnectionPool:
        """A separate connection pool for downloading and uploading a run's data files (blobs)."""

    @property
    def coordinator(self) -> paramserver.coordination.Coordinator:
        """The client of the coordinator, which lists the cluster's members."""

    @property
    def view(self) -> MapView:
        """The current cluster map."""

    @property
    def maps(self) -> LocalMap:
        """The object through which a component waits for a newer cluster map than that in `view`."""

    @property
    def shard(self) -> paramserver.shard.Shard | None:
        """The peer's shard, or None if it stores no slices."""

    @property
    def runs(self) -> paramserver.scheduler.SchedulerHost:
        """The object that looks up the cluster's active runs and the addresses of their schedulers."""


def run_router(peer: PeerContext, spec: RunSpec, timeout: float | None = None) -> Router:
    """Return a `Router` that sends requests to the shards that hold the table of the run ``spec``.

    ``timeout`` defaults to the run's timeout.
    """
    timeout = timeout or spec.timeout
    return Router(peer.pool, peer.maps, spec.table_name, spec.attempt, timeout=timeout)


async def ask_scheduler[A](peer: PeerContext, spec: RunSpec, message: RequestMessage[A]) -> A:
    """Send ``message`` once to the current scheduler of the run ``spec``, and return the reply."""
    return await peer.pool.request(peer.runs.address(spec.name), message, timeout=spec.timeout)


async def wait_for_primaries(
    peer: PeerContext, spec: RunSpec, gives_up: Callable[[], bool]
) -> None:
    """Wait until ``peer`` can connect to every primary and every reducer of a run.

    The wait also ends when the run ends, or when the function ``gives_up`` returns True.

    A worker behind a broken link must not join a run. The other workers would wait for it until it is
    evicted, and again each time that it came back.
    """

    async def failure(address: str) -> str | None:
        try:
            await peer.pool.connection(address, peer.config.cluster.failure_timeout, bulk=True)
        except ParamserverError as error:
            return str(error)
        return None

    warned = False
    while peer.view.map.has_run(spec.name, spec.attempt) and not gives_up():
        cluster_map = peer.view.map
        chains = [chain for chain in cluster_map.chains_of_run(spec.name) if chain.slices]
        needed = [chain.members[0] for chain in chains] + cluster_map.reducers(spec.name)
        addresses = sorted({member.address for member in needed})
        errors = [error for error in await asyncio.gather(*map(failure, addresses)) if error]
        if not errors:
            return
        if not warned:
            warned = True
            log.warning(
                "not joining run %s until its shards are reachable: %s", spec.name, errors[0]
            )
        await peer.maps.wait_for_newer(cluster_map.revision, POLL_INTERVAL)


class Role(Protocol):
    """A service that a peer runs besides storing slices, such as the training worker."""

    name: str
    scope: WorkerScope

    @property
    def device(self) -> str:
        """The name of the role's compute device."""

    async def prepare(self) -> None:
        """Initialize the role, before the peer registers."""

    async def run(self, peer: PeerContext) -> None:
        """Run the role until cancelled."""

    async def leave(self, seconds: float) -> None:
        """Stop accepting work, and finish the work in progress within ``seconds``."""

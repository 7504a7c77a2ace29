"""The client through which a script's worker finds its driver, and sends it requests."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TypeVar

from nodes.frameworks.messages import (
    FindScriptRun,
    ScriptSetup,
)
from nodes.frameworks.project.messages import PutBatch, ReturnFiles
from paramserver.base import POLL_INTERVAL, Backoff, PauseAwareClock
from paramserver.config import ClusterConfig
from paramserver.errors import (
    NotReady,
    RequestFailed,
    StorageFailed,
    TryAgain,
    Unsupported,
)
from paramserver.peer import Peer
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.training.blobs.messages import FetchBatch

A = TypeVar("A")


@dataclass(frozen=True, slots=True)
class DriverConnection:
    """Sends requests through ``pool`` to the driver of ``run``, which listens at ``address``."""

    pool: ConnectionPool
    cluster: ClusterConfig
    address: str
    run: str | None

    async def request(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        """Send a request until the driver replies, and return the reply.

        Raises:
            TryAgain: The driver has exited, or was unreachable for ``cluster.recovery_timeout``.
        """
        loop = asyncio.get_running_loop()
        cluster = self.cluster
        backoff = Backoff()
        started = loop.time()
        clock = PauseAwareClock(started, 2 * cluster.timeout)
        while True:
            try:
                return await self.pool.request(
                    self.address,
                    message,
                    [body] if body else (),
                    timeout=cluster.timeout,
                    into=[into] if into is not None else None,
                )
            except (RequestFailed, NotReady, Unsupported) as error:
                if isinstance(error, StorageFailed):
                    raise
                driver = f"the driver of run {self.run} at {self.address}"
                refused = isinstance(error.__cause__, ConnectionRefusedError)
                if refused or isinstance(error, Unsupported):
                    raise TryAgain(f"{driver} has exited") from None
                if clock.read(loop.time()) - started > cluster.recovery_timeout:
                    raise TryAgain(
                        f"{driver} was unreachable for {cluster.recovery_timeout:g} s: {error}"
                    ) from None
            await backoff.sleep()


class DriverLink:
    """Finds the driver of a script's run, and sends it requests.

    Args:
        peer: The worker's running peer.
        run: The run's name; None for the first run of a script that is found.

    Attributes:
        peer: The worker's peer.
        run: The run's name, once `connect` has returned.
        address: The driver's address, from then on too.
    """

    def __init__(self, peer: Peer, run: str | None) -> None:
        self.peer = peer
        self.run = run
        self._cluster = peer.config.cluster
        self.address = ""
        self._loop = asyncio.get_running_loop()

    async def connect(self) -> ScriptSetup:
        """Ask the cluster's drivers until one accepts this worker, and return its reply.

        Raises:
            NotReady: No driver accepted this worker within ``cluster.timeout``.
        """
        peer = self.peer
        cluster = self._cluster
        deadline = self._loop.time() + cluster.timeout
        problem = ""
        while True:
            for member in [m for m in peer.coordinator.members.current.values() if m.driver]:
                # A driver that hosts the coordinator may advertise an address of another network.
                hosts = peer.join is not None and member.name == "launcher"
                self.address = peer.join if hosts and peer.join else member.address
                try:
                    reply = await peer.pool.request(
                        self.address, FindScriptRun(self.run), timeout=cluster.timeout
                    )
                except Unsupported:
                    continue
                except (RequestFailed, NotReady) as error:
                    problem = f" ({error}; for other machines, its driver needs --listen)"
                else:
                    self.run = reply.run
                    return reply
            if self._loop.time() > deadline:
                wanted = f"run {self.run}" if self.run else "run of a script"
                raise NotReady(
                    f"cluster {cluster.name} has no {wanted}{problem}: start it with `paramserver run`"
                )
            await asyncio.sleep(POLL_INTERVAL / 4)

    async def request(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        """See `DriverConnection.request`."""
        is_file = isinstance(message, FetchBatch | PutBatch | ReturnFiles)
        pool = self.peer.blob_pool if is_file else self.peer.pool
        driver = DriverConnection(pool, self._cluster, self.address, self.run)
        return await driver.request(message, body, into)

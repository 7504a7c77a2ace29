"""The client through which a script's worker finds its driver, and sends it requests."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from nodes.frameworks.messages import FindScriptRun, ScriptSetup
from paramserver.base import POLL_INTERVAL
from paramserver.config import ClusterConfig
from paramserver.errors import (
    NotReady,
    ParamserverError,
    RequestFailed,
    StorageFailed,
    TryAgain,
    Unsupported,
)
from paramserver.files import FileClient, RangedTransfer, RoutedRequest
from paramserver.peer import Peer
from paramserver.rpc import ConnectionPool, RequestMessage


@dataclass(frozen=True, slots=True)
class DriverConnection:
    """Sends requests through ``pool`` to the driver of ``run``, which listens at ``address``."""

    pool: ConnectionPool
    cluster: ClusterConfig
    address: str
    run: str | None

    async def request[A](self, message: RequestMessage[A], body: bytes = b"") -> A:
        """Send a request until the driver replies, and return the reply.

        Raises:
            TryAgain: The driver has exited, or was unreachable for ``cluster.recovery_timeout``.
        """
        return await self._transfer().request(
            lambda on_progress: self._send(RoutedRequest(message, on_progress, body))
        )

    def files(self, scope: str) -> FileClient:
        """Return a client of the driver's file service, which raises like `request`."""
        return FileClient(self._send, scope, self._transfer())

    def __str__(self) -> str:
        return f"the driver of run {self.run} at {self.address}"

    def _transfer(self) -> RangedTransfer:
        patience = self.cluster.recovery_timeout
        return RangedTransfer(
            timeout=self.cluster.timeout,
            patience=patience,
            is_transient=_is_transient,
            stalled=lambda reason: TryAgain(f"{self} was unreachable for {patience:g} s: {reason}"),
        )

    async def _send[A](self, request: RoutedRequest[A]) -> A:
        try:
            return await request.send(self.pool, self.address, self.cluster.timeout)
        except (RequestFailed, NotReady, Unsupported) as error:
            is_refused = isinstance(error.__cause__, ConnectionRefusedError)
            if is_refused or isinstance(error, Unsupported):
                raise TryAgain(f"{self} has exited") from None
            raise


def _is_transient(error: ParamserverError) -> bool:
    return isinstance(error, RequestFailed | NotReady) and not isinstance(error, StorageFailed)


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

    async def request[A](self, message: RequestMessage[A], body: bytes = b"") -> A:
        """See `DriverConnection.request`."""
        return await self.through(self.peer.pool).request(message, body)

    def through(self, pool: ConnectionPool) -> DriverConnection:
        """Return the connection to the driver that uses ``pool``."""
        return DriverConnection(pool, self._cluster, self.address, self.run)

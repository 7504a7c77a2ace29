"""This project's session and plain aiozk, behind one interface."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any, Protocol

from aiozk import ZKClient, protocol
from aiozk.states import States

from paramserver.config.sections import ClusterConfig, ZooKeeperConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.store.ensemble import open_zookeeper
from paramserver.coordination.store.interface import ANY, Check, Create, SessionState
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import Unavailable

SESSION_TIMEOUT = 3.0
"""The session timeout that clients request, in seconds."""
RETRY_DELAY = 0.05


class FaultClient(Protocol):
    """The client interface that scenarios use; each implementation raises its own error types."""

    async def open(self) -> None:
        """Connect to a server."""

    async def close(self) -> None:
        """Close the session."""

    @property
    def connected(self) -> bool:
        """True if the client believes now that its session is valid."""

    @property
    def expiries(self) -> int:
        """The number of session expirations reported to the client."""

    async def create(self, path: str, data: bytes = b"", *, sequential: bool = False) -> None:
        """Create a node."""

    async def read(self, path: str) -> bytes:
        """Return a node's data, and remember its version."""

    async def write(self, path: str, data: bytes) -> None:
        """Set a node's data, regardless of its version."""

    async def delete(self, path: str) -> None:
        """Delete a node if it still has the version that was read."""

    async def names(self, path: str) -> list[str]:
        """Return the names of a node's children."""

    async def create_if(self, path: str, other: str, version: int) -> None:
        """Create a node if node ``other`` has ``version``."""

    async def watch_deletion(self, path: str) -> asyncio.Future[None]:
        """Watch a node; return a future that is done when the node is deleted."""

    async def run_for_leader(self, name: str) -> None:
        """Join the leader election."""

    @property
    def is_leader(self) -> bool:
        """True if the client believes that it is the leader."""


class SessionClient:
    """A client that uses this project's session."""

    def __init__(self, address: str, auth_file: Path | None = None) -> None:
        zookeeper = ZooKeeperConfig(address=address, auth_file=auth_file)
        self._config = ClusterConfig(session_timeout=SESSION_TIMEOUT, zookeeper=zookeeper)
        self._store: CoordinationStore | None = None
        self._versions: dict[str, int] = {}
        self._coordinator: Coordinator | None = None
        self._coordinator_task: asyncio.Task[None] | None = None
        self.expiries = 0

    def __repr__(self) -> str:
        return f"<SessionClient at {self._store!r}>"

    @property
    def _open(self) -> CoordinationStore:
        if self._store is None:
            raise RuntimeError("open it first")
        return self._store

    async def open(self) -> None:
        """Connect to a server."""
        self._store = await open_zookeeper(self._config, timeout=SESSION_TIMEOUT)
        self._store.session.changes.subscribe(self._on_session_change)

    def _on_session_change(self) -> None:
        self.expiries += self._open.session.state is SessionState.EXPIRED

    async def close(self) -> None:
        """Close the session."""
        if self._coordinator_task is not None:
            self._coordinator_task.cancel()
            await asyncio.gather(self._coordinator_task, return_exceptions=True)
        await self._open.close()

    @property
    def connected(self) -> bool:
        """True if the session is still valid."""
        return self._open.session.is_valid

    async def create(self, path: str, data: bytes = b"", *, sequential: bool = False) -> None:
        """Create a node."""
        await self._open.create(path, data, sequential=sequential)

    async def read(self, path: str) -> bytes:
        """Return a node's data, and remember its version."""
        data, stat = await self._open.get(path)
        self._versions[path] = stat.version
        return data

    async def write(self, path: str, data: bytes) -> None:
        """Set a node's data, regardless of its version."""
        await self._open.set(path, data, ANY)

    async def delete(self, path: str) -> None:
        """Delete a node if it still has the version that was read."""
        await self._open.delete(path, self._versions.get(path, ANY))

    async def names(self, path: str) -> list[str]:
        """Return the names of a node's children."""
        return await self._open.children(path)

    async def create_if(self, path: str, other: str, version: int) -> None:
        """Create a node if node ``other`` has ``version``."""
        await self._open.multi([Check(other, version), Create(path, b"")])

    async def watch_deletion(self, path: str) -> asyncio.Future[None]:
        """Watch a node; return a future that is done when the node is deleted."""

        async def wait() -> None:
            while True:
                changed = self._open.watch(path, "data")
                try:
                    if path.rpartition("/")[2] not in await self._open.children("/"):
                        return
                except Unavailable:
                    if not await self._open.session.connected(SESSION_TIMEOUT):
                        raise
                    await asyncio.sleep(RETRY_DELAY)
                    continue
                await changed

        return asyncio.ensure_future(wait())

    async def run_for_leader(self, name: str) -> None:
        """Join the leader election."""
        self._coordinator = Coordinator(self._open, cluster="faults")
        self._coordinator_task = asyncio.create_task(self._coordinator.run())
        info = MemberInfo(name=name, incarnation=1, address=f"{name}:1")
        await self._coordinator.members.register(info)

    @property
    def is_leader(self) -> bool:
        """True if the term is valid."""
        return self._coordinator is not None and self._coordinator.election.leads


class AiozkClient:
    """A client that uses plain aiozk."""

    def __init__(self, address: str, auth_file: Path | None = None) -> None:
        servers, _, chroot = address.partition("/")
        self._auth = auth_file.read_bytes().strip() if auth_file is not None else None
        acl = [protocol.AUTHED_UNRESTRICTED] if self._auth is not None else None
        self._client = ZKClient(
            servers, chroot or None, session_timeout=SESSION_TIMEOUT, default_acl=acl
        )
        self._election: Any = None
        self.expiries = 0
        """Stays 0, because aiozk does not report an expiry."""

    def __repr__(self) -> str:
        return f"<AiozkClient {self._client.session.hosts}>"

    async def open(self) -> None:
        """Connect to a server."""
        await self._client.session.start()
        if self._auth is not None:
            await self._client.send(protocol.AuthRequest(type=0, scheme="digest", auth=self._auth))
        await self._client.start()  # creates the chroot

    async def close(self) -> None:
        """Close the session."""
        await self._client.close()

    @property
    def connected(self) -> bool:
        """True if the session's state is connected."""
        return bool(self._client.session.state == States.CONNECTED)

    async def create(self, path: str, data: bytes = b"", *, sequential: bool = False) -> None:
        """Create a node."""
        await self._client.create(path, data, sequential=sequential)

    async def read(self, path: str) -> bytes:
        """Return a node's data; aiozk remembers its version."""
        data, _ = await self._client.get(path)
        return bytes(data or b"")

    async def write(self, path: str, data: bytes) -> None:
        """Set a node's data, regardless of its version."""
        await self._client.set_data(path, data, force=True)

    async def delete(self, path: str) -> None:
        """Delete a node if it still has the version that was read."""
        await self._client.delete(path)

    async def names(self, path: str) -> list[str]:
        """Return the names of a node's children."""
        return list(await self._client.get_children(path))

    async def create_if(self, path: str, other: str, version: int) -> None:
        """Create a node if node ``other`` has ``version``."""
        transaction = self._client.begin_transaction()
        transaction.check_version(other, version)
        transaction.create(path)
        await transaction.commit()

    async def watch_deletion(self, path: str) -> asyncio.Future[None]:
        """Watch a node; return a future that is done when the node is deleted."""
        future: asyncio.Future[None] = self._client.wait_for_events(
            [protocol.WatchEvent.DELETED], path
        )
        await self._client.exists(path, watch=True)
        return future

    async def run_for_leader(self, name: str) -> None:
        """Join the leader election."""
        self._election = self._client.recipes.LeaderElection("/election")
        await self._election.volunteer()

    @property
    def is_leader(self) -> bool:
        """True if the recipe has the leadership."""
        return self._election is not None and bool(self._election.has_leadership)


async def force_close(client: FaultClient) -> None:
    """Close a client in any state, giving up after 1 s."""
    with contextlib.suppress(Exception):
        async with asyncio.timeout(1.0):
            await client.close()

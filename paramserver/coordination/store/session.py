"""The coordination store client, shared by all backends.

`SessionKeeper` maintains the session across reconnects. If the server retains watches and
undelivered events while the client is disconnected, none are lost. Otherwise, and after the session
expires, all watches fire on reconnect.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

from paramserver.base import Clock
from paramserver.coordination.store.interface import (
    Create,
    Delete,
    Dial,
    Op,
    OpResult,
    SessionState,
    Set,
    Stat,
    StoreSession,
    WatchKind,
    Written,
    check_sizes,
)
from paramserver.coordination.store.messages import (
    AddWatch,
    Caller,
    GetNode,
    ListChildren,
    SyncTree,
    Transact,
)
from paramserver.coordination.store.reconnect import Gate, SessionKeeper
from paramserver.coordination.store.watches import StoreWatches
from paramserver.rpc import RequestMessage


class CoordinationStore:
    """A client that sends each operation as a request over a link. Call `open` first.

    Every request may raise `Unavailable` or `SessionExpired`, and a write also `OutcomeUnknown`. The
    attribute ``session`` lives as long as the store, and its ID changes when the session expires.

    Args:
        dial: Opens a link to the server.
        host: Display name of the server.
        session_timeout: Requested session timeout, in seconds.
        clock: Monotonic time source, in seconds.
        single: True for a single server, which retains watches across reconnects; False for a
            ZooKeeper ensemble. See `StoreSession`.

    Attributes:
        peers: The number of peers that poll the store, if this client watches the members.
    """

    def __init__(
        self,
        dial: Dial,
        host: str,
        *,
        session_timeout: float,
        clock: Clock = time.monotonic,
        single: bool = True,
    ) -> None:
        self.host = host
        self.peers = 0
        self.session = StoreSession(session_timeout, clock, single=single)
        self._watches = StoreWatches(self._arm, lambda: self._keeper.linked)
        self._keeper = SessionKeeper(
            dial, host, self.session, fire=self._watches.fire, attached=self._attached
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {self.host}: {self.session}>"

    async def open(self, timeout: float) -> None:
        """Connect and open a session within ``timeout`` seconds.

        Raises:
            Unavailable: The server was unreachable.
            NotReady: The server rejected this client.
        """
        await self._keeper.open(timeout)

    async def close(self) -> None:
        """Close the session, deleting its ephemeral znodes. Takes at most one second."""
        if self.session.state is not SessionState.CLOSED:
            await self._keeper.close()
            await self._watches.close()

    def set_gate(self, gate: Gate) -> None:
        """Install a check that each new session must pass before it is used; see `SessionKeeper`."""
        self._keeper.gate = gate

    async def end_session(self) -> None:
        """Give up the current session and its ephemeral znodes, and open a new one."""
        await self._keeper.end_session()

    # Nodes

    async def create(
        self, path: str, data: bytes, *, ephemeral: bool = False, sequential: bool = False
    ) -> Written:
        """Create a znode; return its path (with the suffix, if sequential) and stat.

        Raises:
            NodeExists: The path already exists.
            NoNode: The parent does not exist.
            ValueTooLarge: ``data`` exceeds `MAX_ZNODE_BYTES`.
        """
        written = (await self.multi([Create(path, data, ephemeral, sequential)]))[0]
        assert written is not None
        return written

    async def get(self, path: str) -> tuple[bytes, Stat]:
        """Return a znode's data and stat, or raise `NoNode`."""
        node = await self._read(lambda caller: GetNode(caller, path))
        return node.data, node.stat

    async def set(self, path: str, data: bytes, version: int) -> Stat:
        """Replace a znode's data if it has ``version`` (or `ANY`); return its new stat.

        Raises:
            NoNode, BadVersion, ValueTooLarge
        """
        written = (await self.multi([Set(path, data, version)]))[0]
        assert written is not None
        return written.stat

    async def delete(self, path: str, version: int) -> None:
        """Delete a znode if it has ``version`` (or `ANY`).

        Raises:
            NoNode, BadVersion, NotEmpty
        """
        await self.multi([Delete(path, version)])

    async def children(self, path: str) -> list[str]:
        """Return the sorted names of a znode's children, or raise `NoNode`."""
        return list((await self._read(lambda caller: ListChildren(caller, path))).names)

    async def multi(self, ops: Sequence[Op]) -> list[OpResult]:
        """Apply ``ops`` atomically and return their results.

        Raises:
            StoreError: The error of the first failed operation; ``detail["op"]`` is its index.
        """
        check_sizes(ops)
        reply = await self._keeper.request(lambda caller: Transact(caller, [*ops]), writes=True)
        return reply.results

    async def sync(self, path: str) -> None:
        """Make subsequent reads see all writes that any session completed before this call."""
        await self._read(lambda caller: SyncTree(caller, path))

    async def _read[A](self, build_request: Callable[[Caller], RequestMessage[A]]) -> A:
        """Send a read after all pending watches are registered, so that they miss no later change."""
        await self._watches.wait_registered()
        return await self._keeper.request(build_request, writes=False)

    # Watches

    def watch(self, path: str, kind: WatchKind) -> asyncio.Future[None]:
        """Set a one-shot watch and return a future that completes when it fires.

        Any change not visible to a read started after this call fires the watch. It may also fire
        spuriously after a reconnect or in a new session. The znode need not exist.
        """
        if self.session.state is SessionState.CLOSED:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            future.cancel()
            return future
        return self._watches.add(path, kind)

    async def _arm(self, path: str, kind: WatchKind) -> None:
        await self._keeper.request(
            lambda caller: AddWatch(caller, path, kind), writes=True, renews=False
        )

    def _attached(self, renewed: bool) -> None:
        self._watches.fire_unregistered(everything=renewed or not self.session.single)

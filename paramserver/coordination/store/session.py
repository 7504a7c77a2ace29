"""The store of one session: the operations of a store as messages to whatever host serves it.

`paramserver.coordination.store.reconnect` keeps the session when links break. A host that keeps the
session's watches and unread events meanwhile loses none. If it does not, or has forgotten the session
so that the store opens another, every watch fires.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from paramserver.base.clock import Clock
from paramserver.coordination.store.interface import (
    Create,
    Delete,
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
from paramserver.coordination.store.link import Dial
from paramserver.coordination.store.messages import (
    AddWatch,
    GetNode,
    ListChildren,
    SyncTree,
    Transact,
    op_to_wire,
)
from paramserver.coordination.store.reconnect import SessionKeeper
from paramserver.coordination.store.watches import StoreWatches


class SessionStore:
    """A `paramserver.coordination.store.interface.CoordinationStore` over links that ``dial`` makes.

    ``host`` names the host in messages; T is ``session_timeout`` in seconds. Call `open` first.

    ``single`` is as in `paramserver.coordination.store.interface.StoreSession`; such a host also keeps
    watches while there is no link.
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
        self.session = StoreSession(session_timeout, clock, single=single)
        self._watches = StoreWatches(self._arm, lambda: self._keeper.linked)
        self._keeper = SessionKeeper(
            dial, host, self.session, fire=self._watches.fire, attached=self._attached
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {self.host}: {self.session}>"

    async def open(self, timeout: float) -> None:
        """Reach the host and open a session, within ``timeout`` seconds.

        Raises:
            Unavailable: it could not be reached; the text names it.
            NotReady: it refuses us.
        """
        await self._keeper.open(timeout)

    async def close(self) -> None:
        """End the session, so that its ephemeral nodes go at once; takes a second at most."""
        if self.session.state is not SessionState.CLOSED:
            await self._keeper.close()
            await self._watches.close()

    # Nodes

    async def create(
        self, path: str, data: bytes, *, ephemeral: bool = False, sequential: bool = False
    ) -> Written:
        """Make a node; see `paramserver.coordination.store.interface.CoordinationStore.create`."""
        written = (await self.multi([Create(path, data, ephemeral, sequential)]))[0]
        assert written is not None
        return written

    async def get(self, path: str) -> tuple[bytes, Stat]:
        """Return a node's data and stat."""
        await self._watches.wait_registered()
        node = await self._keeper.request(
            lambda caller: GetNode(caller=caller, path=path), writes=False
        )
        return node.data, node.stat

    async def set(self, path: str, data: bytes, version: int) -> Stat:
        """Change a node's data."""
        written = (await self.multi([Set(path, data, version)]))[0]
        assert written is not None
        return written.stat

    async def delete(self, path: str, version: int) -> None:
        """Delete a node."""
        await self.multi([Delete(path, version)])

    async def children(self, path: str) -> list[str]:
        """Return the names right below a node, sorted."""
        await self._watches.wait_registered()
        reply = await self._keeper.request(
            lambda caller: ListChildren(caller=caller, path=path), writes=False
        )
        return list(reply.names)

    async def multi(self, ops: Sequence[Op]) -> list[OpResult]:
        """Carry out all of ``ops`` or none."""
        check_sizes(ops)
        wire = [op_to_wire(op) for op in ops]
        reply = await self._keeper.request(
            lambda caller: Transact(caller=caller, ops=wire), writes=True
        )
        return reply.results

    async def sync(self, path: str) -> None:
        """Make reads that follow see every write finished before, of any session."""
        await self._watches.wait_registered()
        await self._keeper.request(lambda caller: SyncTree(caller=caller, path=path), writes=False)

    # Watches

    def watch(self, path: str, kind: WatchKind) -> asyncio.Future[None]:
        """Return a future that is done once after something changed."""
        if self.session.state is SessionState.CLOSED:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            future.cancel()
            return future
        return self._watches.add(path, kind)

    async def _arm(self, path: str, kind: WatchKind) -> None:
        await self._keeper.request(
            lambda caller: AddWatch(caller=caller, path=path, kind=kind),
            writes=True,
            renews_lease=False,
        )

    def _attached(self, renewed: bool) -> None:
        self._watches.fire_unregistered(everything=renewed or not self.session.single)

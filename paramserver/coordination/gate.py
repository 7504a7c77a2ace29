"""Keeps a peer away from a coordinator whose cluster it must not be a member of.

The gate is passed before a new session is used. To all components of a refused peer, the coordinator is
therefore simply unreachable: the peer goes on serving with its last map, and neither reads nor writes
the other cluster's members, election and runs. Its only trace there is a notice among the members, from
which that cluster's health names it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from paramserver.base import KEEPALIVE_FRACTION, POLL_INTERVAL
from paramserver.coordination.documents import Document, Documents
from paramserver.coordination.layout import Layout
from paramserver.coordination.members import Members
from paramserver.coordination.node_data import encode
from paramserver.coordination.store.interface import Create, StoreLink, StoreSession
from paramserver.coordination.store.messages import (
    Caller,
    CloseSession,
    GetNode,
    GetNodeReply,
    Transact,
)
from paramserver.errors import (
    AuthenticationFailed,
    Forbidden,
    NodeExists,
    NoNode,
    Unavailable,
)

Judge = Callable[[Document | None, bool], str | None]
"""A function that returns the reason why this peer may not join a cluster, or None if it may.

Its arguments are the coordinator's cluster map, and whether another member has this peer's name.
"""


@dataclass(eq=False, repr=False)
class SessionGate:
    """Keeps a peer out of the wrong cluster by checking the cluster map before a session is used.

    Attributes:
        layout: The cluster's znode paths.
        documents: Decodes the map.
        members: Has this peer's registration.
        session: This peer's earlier sessions.
        judge: Decides whether this peer is refused.
        refusal: The reason for which this peer is refused, or None.
    """

    layout: Layout
    documents: Documents
    members: Members
    session: StoreSession
    judge: Judge = lambda *_: None
    refusal: str | None = None

    async def __call__(self, link: StoreLink, caller: Caller, timeout: float) -> None:
        """Check that this peer may join the cluster with a new session, and block while it may not.

        Meanwhile, the session only holds a notice that tells the cluster why the peer is refused.

        Args:
            link: The connection to the store.
            caller: The new session.
            timeout: The session's timeout in seconds.

        Raises:
            Unavailable: The peer was refused, but is no longer, and needs a session without the notice.
            ParamserverError: The connection or the session was lost.
        """
        if (reason := await self._check(link, caller, timeout)) is None:
            return
        while await self._check(link, caller, timeout) == reason:
            await self._leave_notice(link, caller, timeout, reason)
            await asyncio.sleep(min(POLL_INTERVAL, KEEPALIVE_FRACTION * timeout))
        await link.request(CloseSession(caller=caller), timeout=timeout)
        raise Unavailable("the coordinator's cluster map has changed")

    async def _check(self, link: StoreLink, caller: Caller, timeout: float) -> str | None:
        async def read(path: str) -> GetNodeReply | None:
            # An unreadable znode is reported by those who follow it.
            with contextlib.suppress(NoNode, Forbidden, AuthenticationFailed):
                return await link.request(GetNode(caller=caller, path=path), timeout=timeout)
            return None

        own = self.members.own_info
        node = await read(self.layout.map)
        member = await read(self.layout.member(own.name)) if own is not None else None
        owner = member.stat.owner if member is not None else 0
        name_taken = owner not in (0, self.session.id, *self.session.past)
        document = self.documents.decode(node.data, node.stat) if node is not None else None
        self.refusal = self.judge(document, name_taken)
        return self.refusal

    async def _leave_notice(
        self, link: StoreLink, caller: Caller, timeout: float, reason: str
    ) -> None:
        """Create an ephemeral znode that tells the cluster why this peer is refused, unless it exists.

        The znode is named after the session, because a member may have the same name as this peer.
        """
        if (own := self.members.own_info) is not None:
            data = encode(asdict(replace(own, refusal=reason)))
            create = Create(self.layout.member(f"refused-{caller.session:x}"), data, ephemeral=True)
            with contextlib.suppress(NodeExists, NoNode, Forbidden):
                await link.request(Transact(caller=caller, ops=[create]), timeout=timeout)

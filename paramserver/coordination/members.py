"""Group membership: one ephemeral znode per peer, and an eventually consistent local view."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from dataclasses import asdict, dataclass, replace
from functools import cache

from pydantic import RootModel

from paramserver.base import PREDECESSOR_POLL_FRACTION, PREDECESSOR_WAIT_SESSIONS, Notifier
from paramserver.config import parse_strict
from paramserver.coordination.layout import Layout, ParentNodes, is_name
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.node_data import NodeReader, encode
from paramserver.coordination.store.interface import ANY, Delete, Stat
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.watching import (
    CONNECTION_ERRORS,
    WatchSet,
    wait_to_retry,
    with_retries,
)
from paramserver.errors import (
    BadVersion,
    Forbidden,
    InvalidDocument,
    NodeExists,
    NoNode,
    Unavailable,
)

log = logging.getLogger(__name__)

MAX_MEMBER_BYTES = 16 * 1024
"""Maximum size of a member znode, whose content appears on the status page."""


def read_member_info(reader: NodeReader, data: bytes, stat: Stat) -> MemberInfo:
    """Parse a member or election znode, ignoring unknown keys.

    Raises:
        InvalidDocument: The data is invalid, or the znode is not ephemeral.
    """
    if not stat.owner:
        raise InvalidDocument("znode is not ephemeral, so no peer created it")
    return parse_strict(_member_model(), reader.decode(data, MAX_MEMBER_BYTES)).root


@cache
def _member_model() -> type[RootModel[MemberInfo]]:
    # pydantic caches a generic model only weakly, and would build it again after a garbage collection.
    return RootModel[MemberInfo]


@dataclass(frozen=True, slots=True)
class _Node:
    """A member znode as it was last read: its session, its member, and an error if it is invalid.

    If the data becomes unreadable, ``info`` keeps the last valid member for as long as the same session
    owns the znode. ``created`` is the ID of the transaction that created the znode.
    """

    owner: int
    info: MemberInfo | None
    fault: str = ""
    created: int = 0


class Members:
    """Registers this peer and maintains its view of the cluster's members.

    Attributes:
        current: The latest view, by peer name.
        refused: The peers that have reached the coordinator, but must stay out of its cluster.
        own_info: What this peer has registered, or None before `register`.
        changes: Notified when the view changes and when this peer registers.
    """

    def __init__(
        self, store: CoordinationStore, layout: Layout, parents: ParentNodes, reader: NodeReader
    ) -> None:
        self.current: dict[str, MemberInfo] = {}
        self.refused: list[MemberInfo] = []
        self.changes = Notifier()
        self._store = store
        self._layout = layout
        self._parents = parents
        self._reader = reader
        self._watches = WatchSet(store)
        self.own_info: MemberInfo | None = None
        self._nodes: dict[str, _Node] = {}
        self._dirty: set[str] = set()
        self._registered_session = 0
        self._registering = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<Members {sorted(self.current)}>"

    async def register(self, info: MemberInfo) -> None:
        """Register this peer or update its info. `run` re-registers it in each new session.

        Waits up to two session timeouts for the znode of a previous incarnation to expire.

        Raises:
            NodeExists: A live peer already uses the name.
            Unavailable: The store was unreachable for two session timeouts.
            Forbidden: The store denied permission to register.
        """
        if self.own_info is not None:
            self.own_info = info  # or a concurrent refresh would revert the update
        await self._create_znode(info)
        self.own_info = self.own_info or info  # a later update may have begun meanwhile
        self._watches.invalidate()
        self.changes.notify()

    async def run(self) -> None:
        """Keep the view current and this peer registered until canceled or the store is closed.

        Raises:
            NodeExists: This peer's session expired and another live peer took its name.
        """
        folder = self._layout.members
        await self._watches.refresh_loop(
            self._refresh,
            on_missing_parent=self._parents.invalidate_cache,
            on_denied=lambda why: self._reader.report(
                folder, {folder: f"cannot refresh the member list: {why}"}
            ),
        )

    async def read(self) -> list[MemberInfo]:
        """Read the registered peers from the store, oldest first, bypassing the cached view.

        Raises:
            Unavailable: The store was unreachable for two session timeouts.
        """

        async def read_all() -> list[_Node | None]:
            await self._parents.ensure()
            names = await self._store.children(self._layout.members)
            return [await self._read(name) for name in names]

        nodes = await with_retries(self._store.session, self._layout.members, read_all)
        ordered = sorted(filter(None, nodes), key=lambda node: node.created)
        return [node.info for node in ordered if node.info and not node.info.refusal]

    async def delete_ops(self, name: str, incarnation: int) -> list[Delete]:
        """Return the operations that delete a peer's member znode.

        Raises:
            Unavailable, SessionExpired: The connection to the store was lost.
        """
        path = self._layout.member(name)
        try:
            data, stat = await self._store.get(path)
        except NoNode:
            return []
        known = self._nodes.get(name)
        info = self._parse_node(name, data, stat, known).info
        matches = info is not None and info.incarnation == incarnation
        return [Delete(path, stat.version)] if matches else []

    # The view

    async def _refresh(self) -> None:
        await self._parents.ensure()
        own_info = self.own_info
        was_registering = self._registering.locked()
        watches = self._watches
        if own_info is not None and not self._view_matches(own_info):  # view may be stale
            self._nodes[own_info.name] = await self._read(own_info.name) or _Node(0, None)
        watches.arm(self._layout.members, "children")
        names = await self._store.children(self._layout.members)
        if own_info is not None and (
            own_info.name not in names
            or self._registered_session != self._store.session.id
            or not self._view_matches(own_info)
        ):
            # While this peer updates its own znode, as when it drains, the two differ for a moment.
            is_updating = was_registering or own_info is not self.own_info
            if self._registered_session == self._store.session.id and not is_updating:
                log.warning("znode of %s was deleted or changed: registering again", own_info.name)
            await self._create_znode(own_info)
            self._dirty.add(own_info.name)
            names = sorted({*names, own_info.name})
        nodes: dict[str, _Node] = {}
        for name in names:
            path = f"{self._layout.members}/{name}"
            known = self._nodes.get(name)
            if is_name(name) and watches.arm(path, "data"):
                self._dirty.add(name)
            if name in self._dirty or known is None:
                known = await self._read(name)
            if known is not None:
                nodes[name] = known
        for name in sorted(self._nodes.keys() - set(names)):
            watches.disarm(f"{self._layout.members}/{name}", "data")
        # Clear last, so that all reads are repeated if one fails.
        self._dirty.clear()
        self._nodes = nodes
        self._store.peers = len(nodes)
        if own_info is not None and not self._view_matches(own_info):
            watches.invalidate()
        self._reader.report(
            self._layout.members,
            {
                f"{self._layout.members}/{name}": f"invalid member: {node.fault}"
                for name, node in nodes.items()
                if node.fault
            },
        )
        infos = [node.info for node in nodes.values() if node.info is not None]
        self.refused = [info for info in infos if info.refusal]
        current = {info.name: info for info in infos if not info.refusal}
        if current != self.current:
            self.current = current
            self.changes.notify()

    def _view_matches(self, own_info: MemberInfo) -> bool:
        """Return False if this peer's znode, as last read, differs from ``own_info``."""
        node = self._nodes.get(own_info.name)
        return node is None or (node.info == own_info and not node.fault)

    async def _read(self, name: str) -> _Node | None:
        """Read a member znode, or return None if it does not exist."""
        if not is_name(name):
            return _Node(0, None, "invalid peer name")
        try:
            data, stat = await self._store.get(f"{self._layout.members}/{name}")
        except NoNode:
            return None
        except Forbidden as error:
            before = self._nodes.get(name, _Node(0, None))
            return replace(before, fault=str(error))
        return self._parse_node(name, data, stat, self._nodes.get(name))

    def _parse_node(self, name: str, data: bytes, stat: Stat, before: _Node | None) -> _Node:
        try:
            info = read_member_info(self._reader, data, stat)
            if info.name != name and not info.refusal:
                raise InvalidDocument(f"znode data names another peer: {info.name!r:.100}")
        except InvalidDocument as error:
            same = before is not None and before.owner == stat.owner
            return _Node(
                stat.owner, before.info if same and before else None, str(error), stat.czxid
            )
        return _Node(stat.owner, info, created=stat.czxid)

    # Registration

    async def _create_znode(self, info: MemberInfo) -> None:
        """Create this peer's znode in the current session, replacing a dead incarnation's."""
        async with self._registering:
            session = self._store.session
            seconds = PREDECESSOR_WAIT_SESSIONS * session.timeout
            deadline = session.clock() + seconds
            while True:
                try:
                    await self._parents.ensure()
                    done, owner = await self._try_create_znode(info)
                except CONNECTION_ERRORS as error:
                    if not await wait_to_retry(session, deadline):
                        raise Unavailable(
                            f"cannot register {info.name} after {seconds:.1f} s: {error}"
                        ) from error
                    continue
                if done:
                    return
                if owner is not None and session.clock() >= deadline:
                    raise NodeExists(
                        f"the name {info.name!r} belongs to a live peer: {owner.name} "
                        f"#{owner.incarnation} at {owner.address}; choose another name or stop "
                        "that peer"
                    )

    async def _try_create_znode(self, info: MemberInfo) -> tuple[bool, MemberInfo | None]:
        """Try once to register this peer's name in the coordinator.

        The result is whether that succeeded and, if not, the member that currently has the name, if
        known.
        """
        store = self._store
        path = self._layout.member(info.name)
        session = store.session.id
        data = encode({**asdict(info), "request": uuid.uuid4().hex})
        # Set the watch first, so that a deletion during the attempt is not missed.
        changed = store.watch(path, "data")
        try:
            with contextlib.suppress(NodeExists):
                _, stat = await store.create(path, data, ephemeral=True)
                self._registered_session = stat.owner
                return True, None
            try:
                existing, stat = await store.get(path)
            except Forbidden:
                if self._registered_session != session:
                    raise
                await store.delete(path, ANY)  # our own znode, but its ACL was changed
                return False, None
            node = self._parse_node(info.name, existing, stat, None)
            if stat.owner == session:
                if node.info != info:
                    await store.set(path, data, stat.version)
                self._registered_session = session
                return True, None
            if not stat.owner or stat.owner in store.session.past:
                await store.delete(path, stat.version)
                return False, None
            await asyncio.wait([changed], timeout=PREDECESSOR_POLL_FRACTION * store.session.timeout)
            return False, node.info or replace(info, incarnation=-1, address="an unknown address")
        except NoNode:
            self._parents.invalidate_cache()  # the parent may have been deleted
            return False, None
        except BadVersion:
            return False, None
        finally:
            changed.cancel()

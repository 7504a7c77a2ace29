"""Leader election: the oldest candidate znode wins, and its czxid is the leader's term.

Candidates are sequential ephemeral znodes. Each name contains a GUID, so a candidate can find its
znode even if the reply to its create was lost (Curator's protected mode). A candidate watches its
own znode, its predecessor's (Hunt et al. 2010, section 2.4, "locks without herd effect") and the
leader's. All leader writes use `Election.fenced`, which checks the leader's znode in the same
transaction, so it is safe to depose a leader that was wrongly suspected. Invalid and unreadable
znodes are ignored. A candidate that loses read access to its own znode deletes it and rejoins.
"""

from __future__ import annotations

import logging
import re
import uuid
from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.base import Notifier, PeerId
from paramserver.coordination.layout import Layout, ParentNodes
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.members import read_member_info
from paramserver.coordination.node_data import NodeReader, encode
from paramserver.coordination.store.interface import (
    ANY,
    SEQUENCE_DIGITS,
    Check,
    Delete,
    Op,
    OpResult,
    SessionState,
    Stat,
)
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.watching import WatchSet
from paramserver.errors import BadVersion, Fenced, Forbidden, InvalidDocument, NoNode

log = logging.getLogger(__name__)

_CANDIDATE = re.compile(rf"[0-9a-f]{{32}}-[0-9]{{{SEQUENCE_DIGITS}}}\Z")
"""Name of a candidate znode: a GUID and a sequence number."""

UNREADABLE_STAT = Stat(czxid=0, mzxid=0, version=ANY, owner=0)
"""Placeholder stat for a znode that this peer has no permission to read."""


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """A leadership term, which serves as a monotonically increasing fencing token.

    Attributes:
        generation: The configured ``cluster.generation``.
        czxid: ID of the transaction that created the leader's election znode.
    """

    generation: int
    czxid: int

    def __str__(self) -> str:
        return f"{self.generation}.{self.czxid}"


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """The leader as observed by any peer.

    Attributes:
        name: The leader's peer name.
        incarnation: Distinguishes restarts of that peer.
        address: The leader's host:port.
        term: The leader's term.
        path: Path of the leader's election znode, for `Election.depose`.
        version: Version of that znode.
    """

    name: str
    incarnation: int
    address: str
    term: Term
    path: str
    version: int

    @property
    def id(self) -> PeerId:
        """The leader's name and incarnation."""
        return PeerId(self.name, self.incarnation)


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A candidate znode. If it is invalid, ``info`` is None and ``fault`` gives the reason."""

    path: str
    stat: Stat
    data: bytes
    info: MemberInfo | None
    fault: str = ""


class Election:
    """One peer's view of the leader election. Call `join` to become a candidate.

    Attributes:
        changes: Notified when this peer's term or the observed leader changes.
        leader: The leader as last observed, or None if there is none.
    """

    def __init__(
        self, store: CoordinationStore, layout: Layout, parents: ParentNodes, reader: NodeReader
    ) -> None:
        self.changes = Notifier()
        self._store = store
        self._layout = layout
        self._parents = parents
        self._reader = reader
        self._watches = WatchSet(store)
        self._guid = uuid.uuid4().hex
        self._candidate_data: bytes | None = None
        self._held: tuple[Term, _Candidate] | None = None
        self._ended_stat: Stat | None = None
        self.leader: LeaderInfo | None = None

    def __repr__(self) -> str:
        return f"<Election: term {self.term}, leader {self.leader and self.leader.name}>"

    @property
    def term(self) -> Term | None:
        """This peer's term, or None if it is not the leader. See also `leads`."""
        return self._held[0] if self._held is not None else None

    @property
    def leads(self) -> bool:
        """True if this peer may act as the leader now. Do not cache the result.

        It is False if the session is suspended or may have expired, or if this peer was deposed.
        """
        if self._held is None:
            return False
        _, node = self._held
        return node.stat.owner == self._store.session.id and self._store.session.is_valid

    def join(self, info: MemberInfo) -> None:
        """Enter this peer in the leader election. Its candidate znode is created in the background."""
        candidate_data = encode(
            {"name": info.name, "incarnation": info.incarnation, "address": info.address}
        )
        if candidate_data != self._candidate_data:
            self._candidate_data = candidate_data
            self._watches.invalidate()

    async def run(self) -> None:
        """Watch the election until canceled or the store is closed."""
        unsubscribe = self._store.session.changes.subscribe(self._on_session_change)
        try:
            await self._watches.refresh_loop(
                self._refresh,
                on_missing_parent=self._parents.invalidate_cache,
                on_denied=self._on_denied,
            )
        finally:
            unsubscribe()
            self._set_term(None)

    async def fenced(self, ops: Sequence[Op]) -> list[OpResult]:
        """Apply ``ops`` atomically, only if this peer is still the leader; return their results.

        A deposed leader must not change anything, or two leaders could promote different replicas of
        one slice. A peer cannot ensure that by checking locally that it leads, because it may be
        deposed between the check and the write. So the store makes the check: the first operation of
        the transaction requires that the leader's election znode still exists.

        For example, peer A leads in term 1.70. Peer B wrongly suspects A, deletes A's election znode,
        and leads in term 1.85. Before A learns of this, A sends a new cluster map. A's session is alive
        and the map's version still matches, but the check of A's znode fails. The store therefore
        applies none of the operations, and A gets `Fenced` and gives up its term.

        Raises:
            Fenced: This peer is not the leader; nothing was written.
            StoreError: The error of the first failed operation; ``detail["op"]`` is its index.
        """
        held = self._held
        if held is None or not self.leads:
            raise Fenced("this peer is not the cluster leader")
        term, node = held
        try:
            results = await self._store.multi([Check(node.path, node.stat.version), *ops])
        except (NoNode, BadVersion, Forbidden) as error:
            if error.detail.get("op") != 0:
                error.detail["op"] -= 1
                raise
            self._end_term(node)
            raise Fenced(f"term {term} ended: another candidate deposed this peer") from error
        return results[1:]

    async def depose(self, leader: LeaderInfo) -> bool:
        """Delete a suspected leader's election znode; return False if its term already ended.

        Raises:
            Fenced: This peer is not a candidate.
            Unavailable, OutcomeUnknown, SessionExpired: Check the leader again and retry.
        """
        own_node = await self._find_own_node()
        if own_node is None:
            raise Fenced("cannot depose the leader: this peer is not a candidate")
        if own_node.path == leader.path:
            return False
        ops: list[Op] = [
            Check(own_node.path, own_node.stat.version),
            Delete(leader.path, leader.version),
        ]
        try:
            await self._store.multi(ops)
        except (NoNode, BadVersion) as error:
            if error.detail.get("op") == 0:
                raise Fenced("this peer is no longer a candidate") from error
            return False
        finally:
            self._watches.invalidate()
        log.debug("deposed %s, whose term was %s", leader.name, leader.term)
        return True

    async def step_down(self) -> bool:
        """Resign and rejoin at the end of the queue.

        Returns:
            False if this peer is not the leader or is the only candidate.

        Raises:
            Unavailable, OutcomeUnknown, SessionExpired: Check the leader again and retry.
        """
        others = len((await self._list_candidates())[0]) > 1
        if self._held is None or not others:
            return False
        _, node = self._held
        self._set_term(None)
        try:
            await self._delete(node.path)
            self._end_term(node)
        finally:
            self._watches.invalidate()
        return True

    async def delete_ops(self, name: str, incarnation: int) -> list[Delete]:
        """Return the operations that delete a peer's election znodes.

        Raises:
            Unavailable, SessionExpired: The connection to the store was lost.
        """
        found: list[Delete] = []
        for path in (await self._list_candidates())[0]:
            node = await self._read(path)
            if node is not None and node.info is not None and node.info.id == (name, incarnation):
                found.append(Delete(path, node.stat.version))
        return found

    # Refreshing the view

    def _on_denied(self, why: str) -> None:
        """Clear the term and the leader, because access to the election znodes was denied."""
        folder = self._layout.election
        self._reader.report(folder, {folder: f"cannot determine the leader: {why}"})
        self._set_term(None)
        self._set_leader(None)

    async def _refresh(self) -> None:
        await self._parents.ensure()
        own_node = await self._find_own_node()
        denial = ""
        if self._candidate_data is not None and (
            own_node is None or own_node.data != self._candidate_data
        ):
            try:
                if own_node is not None:
                    await self._delete(own_node.path)
                prefix = f"{self._layout.election}/{self._guid}-"
                await self._store.create(
                    prefix, self._candidate_data, ephemeral=True, sequential=True
                )
            except Forbidden as error:
                denial = f"this peer cannot join the election: {error}"
            own_node = await self._find_own_node()
        if own_node is None:
            self._watches.arm(self._layout.election, "children")
        else:
            self._watches.arm(own_node.path, "data")  # the leader may delete it by mistake
        queue, faults = await self._list_candidates()
        if denial:
            faults[self._layout.election] = denial
        position = (
            queue.index(own_node.path) if own_node is not None and own_node.path in queue else -1
        )
        if position > 0:
            self._watches.arm(queue[position - 1], "data")
        first: _Candidate | None = None
        for path in queue:
            node = await self._read(path)
            if node is None:
                self._watches.invalidate()
                break
            if node.info is not None:
                first = node
                break
            faults[path] = f"invalid candidate: {node.fault}"
        self._reader.report(self._layout.election, faults)
        if first is not None:
            self._watches.arm(first.path, "data")
        leads = first is not None and own_node is not None and first.path == own_node.path
        self._set_term(own_node if leads else None)
        self._set_leader(first)

    async def _list_candidates(self) -> tuple[list[str], dict[str, str]]:
        """Return the candidates' paths, oldest first, and an error for every unexpected znode."""
        names = await self._store.children(self._layout.election)
        queue = [name for name in names if _CANDIDATE.match(name)]
        queue.sort(key=lambda name: name[-SEQUENCE_DIGITS:])
        others = {
            f"{self._layout.election}/{name}": "invalid candidate znode name"
            for name in names
            if not _CANDIDATE.match(name)
        }
        return [f"{self._layout.election}/{name}" for name in queue], others

    async def _find_own_node(self) -> _Candidate | None:
        """Return this candidate's znode, which is found by its GUID, or None.

        Znodes that this candidate created in earlier sessions, or that it cannot read, are deleted.
        """
        own: _Candidate | None = None
        for path in (await self._list_candidates())[0]:
            if not path.startswith(f"{self._layout.election}/{self._guid}-"):
                continue
            node = await self._read(path)
            if node is None:
                continue
            if own is None and node.stat.owner == self._store.session.id:
                own = node
            else:
                if node.stat is UNREADABLE_STAT:
                    log.warning("own election znode is unreadable, rejoining: %s", node.fault)
                await self._delete(path)
        return own

    async def _read(self, path: str) -> _Candidate | None:
        try:
            data, stat = await self._store.get(path)
        except NoNode:
            return None
        except Forbidden as error:
            return _Candidate(path, UNREADABLE_STAT, b"", None, str(error))
        try:
            return _Candidate(path, stat, data, read_member_info(self._reader, data, stat))
        except InvalidDocument as error:
            return _Candidate(path, stat, data, None, str(error))

    async def _delete(self, path: str) -> None:
        try:
            await self._store.delete(path, ANY)
        except NoNode:
            log.debug("%s was deleted already", path)

    # The term and the leader

    def _on_session_change(self) -> None:
        if self._store.session.state is not SessionState.CONNECTED:
            self._set_term(None)

    def _end_term(self, node: _Candidate) -> None:
        """Step down as the leader. ``node`` is the znode with which this peer won the election.

        The znode is remembered, so that a concurrent read of the election cannot restore the term.
        """
        self._ended_stat = node.stat
        self._set_term(None)
        self._watches.invalidate()

    def _set_term(self, node: _Candidate | None) -> None:
        """Make this peer the leader, in the term that its candidate znode ``node`` defines.

        The peer stops leading instead if ``node`` is None or outdated.
        """
        session = self._store.session
        if node is not None and (
            session.state is not SessionState.CONNECTED
            or node.stat.owner != session.id
            or node.stat == self._ended_stat
        ):
            node = None
        before = self.term
        if node is None:
            self._held = None
        else:
            self._held = Term(self._layout.generation, node.stat.czxid), node
        if self.term != before:
            log.debug("term %s", self.term or f"{before} ended")
            self.changes.notify()

    def _set_leader(self, node: _Candidate | None) -> None:
        """Record the observed leader."""
        seen: LeaderInfo | None = None
        if node is not None and node.info is not None:
            seen = LeaderInfo(
                name=node.info.name,
                incarnation=node.info.incarnation,
                address=node.info.address,
                term=Term(self._layout.generation, node.stat.czxid),
                path=node.path,
                version=node.stat.version,
            )
        if seen != self.leader:
            self.leader = seen
            self.changes.notify()

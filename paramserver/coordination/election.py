"""The election: the oldest candidate's node wins, and its transaction number makes the term.

Candidates are sequential ephemeral nodes with a GUID in their name, so that a candidate finds its node
though the answer to its create was lost. Each watches its own node, the one before it (Hunt et al.
2010, section 2.4, "locks without herd effect") and the leader's. Every write of a leader goes through
`Election.fenced`, which checks the leader's own node: a deposed leader changes nothing. So it is safe
to depose a leader that only looked dead. Other nodes in the folder are passed over, and so are those
that this peer may not read. A candidate whose own node is closed to it deletes it and stands again.
"""

from __future__ import annotations

import logging
import re
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from paramserver.base.identity import PeerId
from paramserver.base.waiting import Notifier
from paramserver.coordination.layout import Layout, ParentNodes
from paramserver.coordination.members import MemberInfo
from paramserver.coordination.node_data import NodeReader, encode
from paramserver.coordination.store.interface import (
    ANY,
    SEQUENCE_DIGITS,
    Check,
    CoordinationStore,
    Delete,
    Op,
    OpResult,
    SessionState,
    Stat,
)
from paramserver.coordination.watching import WatchSet
from paramserver.errors import BadVersion, Fenced, Forbidden, InvalidDocument, NoNode

log = logging.getLogger(__name__)

_CANDIDATE = re.compile(rf"[0-9a-f]{{32}}-[0-9]{{{SEQUENCE_DIGITS}}}\Z")
"""The name of a candidate's node: its GUID and its place in the queue."""

UNREADABLE_STAT = Stat(czxid=0, mzxid=0, version=ANY, owner=0)
"""Stands for the properties of a node that this peer may not read."""


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """The time of one leader: (the operator's generation, czxid of its election node); terms grow."""

    generation: int
    czxid: int
    _holds: Callable[[int], bool] | None = field(default=None, compare=False, repr=False)

    def __str__(self) -> str:
        return f"{self.generation}.{self.czxid}"

    @property
    def valid(self) -> bool:
        """True if the leader may act under this term now; ask at each use.

        False once suspended, once the lease of the session has run out, once deposed, and for a
        term that another peer holds.
        """
        return self._holds is not None and self._holds(self.czxid)


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """A leader as other peers see it: name, address, and the election node for ``depose``."""

    name: str
    incarnation: int
    address: str
    term: Term
    path: str
    version: int

    @property
    def id(self) -> PeerId:
        """The incarnation that it is."""
        return PeerId(self.name, self.incarnation)


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A candidate's node; ``info`` is None, and ``fault`` says why, if the node describes no peer."""

    path: str
    stat: Stat
    data: bytes
    info: MemberInfo | None
    fault: str = ""


class Election:
    """The election as one peer sees it; the peer is a candidate once `join` was called.

    ``changes`` is notified when the term held here, or the leader seen, changes.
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
        self._leader: LeaderInfo | None = None

    def __repr__(self) -> str:
        return f"<Election: term {self.term}, leader {self._leader and self._leader.name}>"

    @property
    def term(self) -> Term | None:
        """The term that this peer holds, None if it does not lead; see also `Term.valid`."""
        return self._held[0] if self._held is not None else None

    @property
    def leads(self) -> bool:
        """True if this peer may act as the leader now; ask at each use."""
        return self._held is not None and self._held[0].valid

    @property
    def leader(self) -> LeaderInfo | None:
        """The leader last seen, None if there was none."""
        return self._leader

    def join(self, info: MemberInfo) -> None:
        """Become a candidate at the next look."""
        candidate_data = encode(
            {"name": info.name, "incarnation": info.incarnation, "address": info.address}
        )
        if candidate_data != self._candidate_data:
            self._candidate_data = candidate_data
            self._watches.invalidate()

    async def run(self) -> None:
        """Look at the election until cancelled or the store is closed."""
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
        """Carry out ``ops``, all or none, if this peer still leads.

        Raises:
            Fenced: it does not, or no longer; nothing was written.
            StoreError: the error of the first op that failed; ``detail["op"]`` is its index.
        """
        held = self._held
        if held is None or not held[0].valid:
            raise Fenced("this peer does not lead the cluster now")
        term, node = held
        try:
            results = await self._store.multi([Check(node.path, node.stat.version), *ops])
        except (NoNode, BadVersion, Forbidden) as error:
            if error.detail.get("op") != 0:
                error.detail["op"] -= 1
                raise
            self._end_term(node)
            raise Fenced(f"term {term} is over: another candidate deposed this peer") from error
        return results[1:]

    async def depose(self, leader: LeaderInfo) -> bool:
        """Take the term from a leader seen dead; False if its term was over already.

        Raises:
            Fenced: this peer is no candidate.
            Unavailable, OutcomeUnknown, SessionExpired: look again, and try again if need be.
        """
        own_node = await self._find_own_node()
        if own_node is None:
            raise Fenced("this peer is no candidate: it cannot depose the leader")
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
                raise Fenced("this peer is no candidate any more") from error
            return False
        finally:
            self._watches.invalidate()
        log.debug("deposed %s, whose term was %s", leader.name, leader.term)
        return True

    async def step_down(self) -> bool:
        """Let the next candidate lead, and stand again behind the others; False if there is none.

        Raises:
            Unavailable, OutcomeUnknown, SessionExpired: look again, and try again if need be.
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
        """Return the operations that remove a peer from the election.

        Raises:
            Unavailable, SessionExpired
        """
        found: list[Delete] = []
        for path in (await self._list_candidates())[0]:
            node = await self._read(path)
            if node is not None and node.info is not None and node.info.id == (name, incarnation):
                found.append(Delete(path, node.stat.version))
        return found

    # Looking

    def _on_denied(self, why: str) -> None:
        """Hold no term, and see no leader: the store does not let this peer look."""
        folder = self._layout.election
        self._reader.report(folder, {folder: f"this peer sees no leader: {why}"})
        self._set_term(None)
        self._set_leader(None)

    async def _refresh(self) -> None:
        await self._parents.ensure()
        own_node, denial = await self._find_own_node(), ""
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
                denial = f"this peer cannot stand for election: {error}"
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
            faults[path] = f"it is no candidate: {node.fault}"
        self._reader.report(self._layout.election, faults)
        if first is not None:
            self._watches.arm(first.path, "data")
        leads = first is not None and own_node is not None and first.path == own_node.path
        self._set_term(own_node if leads else None)
        self._set_leader(first)

    async def _list_candidates(self) -> tuple[list[str], dict[str, str]]:
        """Return the paths of the candidates, oldest first, and what is wrong with other nodes."""
        names = await self._store.children(self._layout.election)
        queue = [name for name in names if _CANDIDATE.match(name)]
        queue.sort(key=lambda name: name[-SEQUENCE_DIGITS:])
        others = {
            f"{self._layout.election}/{name}": "no candidate has this name"
            for name in names
            if not _CANDIDATE.match(name)
        }
        return [f"{self._layout.election}/{name}" for name in queue], others

    async def _find_own_node(self) -> _Candidate | None:
        """Find this candidate's node by its GUID; delete those of its dead sessions."""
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
                    log.warning("standing again, since this peer's node was closed: %s", node.fault)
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
            return _Candidate(path, stat, data, MemberInfo.read(self._reader, data, stat))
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
        """Hold the term of ``node`` no longer, though a look that is under way saw the node."""
        self._ended_stat = node.stat
        self._set_term(None)
        self._watches.invalidate()

    def _set_term(self, node: _Candidate | None) -> None:
        """Hold the term of ``node``, or none."""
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
            self._held = Term(self._layout.generation, node.stat.czxid, self._holds), node
        if self.term != before:
            log.debug("term %s", self.term or f"{before} is over")
            self.changes.notify()

    def _holds(self, czxid: int) -> bool:
        held, session = self._held, self._store.session
        return (
            held is not None
            and held[0].czxid == czxid
            and held[1].stat.owner == session.id
            and session.leased
        )

    def _set_leader(self, node: _Candidate | None) -> None:
        """Note the leader."""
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
        if seen != self._leader:
            self._leader = seen
            self.changes.notify()

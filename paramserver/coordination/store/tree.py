"""State machine of the embedded store: znodes, sessions and watches in memory, without I/O.

The caller passes in the current time. A gap of more than `STALL_THRESHOLD` between calls means that
the host process was suspended or starved and could not receive keepalives. All sessions are
extended by that gap, so that none expires because of the host's own stall.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from paramserver.base import Notifier
from paramserver.coordination.store.interface import (
    ANY,
    SEQUENCE_DIGITS,
    Check,
    Create,
    Delete,
    FiredWatch,
    Op,
    OpResult,
    Set,
    Stat,
    WatchKey,
    WatchKind,
    Written,
    check_size,
)
from paramserver.errors import (
    BadVersion,
    NodeExists,
    NoNode,
    NotEmpty,
    SessionExpired,
    StoreError,
    Unavailable,
    ValueTooLarge,
)

TICK = 0.2
"""How often, in seconds, the host calls `Tree.tick`."""

STALL_THRESHOLD = 2 * TICK
"""Gap between clock readings, in seconds, above which the host is considered stalled."""

MIN_TIMEOUT = 0.5
MAX_TIMEOUT = 120.0
MAX_NODES = 100_000
MAX_BYTES = 256 * 1024 * 1024
MAX_SESSIONS = 10_000
MAX_WATCHES = 20_000
MAX_OPS = 1_000
MAX_PATH = 1_024


@dataclass(slots=True)
class _Node:
    data: bytes
    czxid: int
    mzxid: int
    version: int = 0
    owner: int = 0
    next_sequence: int = 0
    children: set[str] = field(default_factory=set)

    def stat(self) -> Stat:
        return Stat(self.czxid, self.mzxid, self.version, self.owner)


@dataclass(slots=True)
class _TreeSession:
    timeout: float
    expires: float
    attachment: int = 0
    ephemerals: set[str] = field(default_factory=set)
    watches: set[WatchKey] = field(default_factory=set)
    fired: dict[WatchKey, int] = field(default_factory=dict)
    events: int = 0
    changes: Notifier = field(default_factory=Notifier)


class Tree:
    """In-memory znodes by path and sessions by ID.

    Each connection of a session gets a new attachment number, which acts as a fencing token:
    requests with an older number are rejected, so a delayed write from a failed connection cannot
    be applied after the client has checked its outcome. ``now`` is monotonic time in seconds.
    """

    def __init__(self, now: float) -> None:
        self.zxid = 0
        self._nodes = {"/": _Node(b"", 0, 0)}
        self._bytes = 0
        self.sessions: dict[int, _TreeSession] = {}
        self._watchers: dict[WatchKey, dict[int, None]] = {}  # in notification order
        self._last_seen = now

    def __repr__(self) -> str:
        return (
            f"<Tree at zxid {self.zxid}: {len(self._nodes)} nodes of {self._bytes} bytes, "
            f"{len(self.sessions)} sessions>"
        )

    # Sessions

    def tick(self, now: float) -> list[int]:
        """Expire the sessions that have timed out, and return their IDs."""
        self._compensate_stall(now)
        expired = [
            session_id for session_id, session in self.sessions.items() if session.expires <= now
        ]
        for session in expired:
            self.end(session)
        return expired

    def open(self, session: int, timeout: float, now: float) -> tuple[int, float]:
        """Open a session with the ID ``session``, which the caller chooses.

        Returns the attachment number of the session's first connection, which is 1, and the negotiated
        session timeout.

        Raises:
            Unavailable: There are too many sessions, or the ID is 0 or in use.
        """
        self._compensate_stall(now)
        if len(self.sessions) >= MAX_SESSIONS or not session or session in self.sessions:
            raise Unavailable(f"the coordinator has {len(self.sessions)} sessions: try later")
        timeout = min(max(timeout, MIN_TIMEOUT), MAX_TIMEOUT)
        self.sessions[session] = _TreeSession(timeout, now + timeout, attachment=1)
        return 1, timeout

    def attach(self, session: int, now: float) -> tuple[int, float]:
        """Resume a session on a new connection; return that connection's number and the timeout.

        Raises:
            SessionExpired: The session does not exist.
        """
        state = self._find(session, now)
        state.attachment += 1
        state.expires = max(state.expires, now + state.timeout)
        state.changes.notify()
        return state.attachment, state.timeout

    def touch(self, session: int, attachment: int, now: float) -> None:
        """Record a heartbeat, extending the session by its timeout.

        Raises:
            SessionExpired: The session does not exist.
            Unavailable: The session has moved to a newer connection.
        """
        state = self._find(session, now)
        if state.attachment != attachment:
            raise Unavailable("the session moved to another connection")
        state.expires = max(state.expires, now + state.timeout)

    def attached(self, session: int, attachment: int) -> bool:
        """Return True if the session is live and its current connection is number ``attachment``."""
        state = self.sessions.get(session)
        return state is not None and state.attachment == attachment

    def end(self, session: int) -> None:
        """End a session, deleting its ephemeral znodes and watches."""
        state = self.sessions.pop(session, None)
        if state is None:
            return
        for key in state.watches:
            self._unwatch(key, session)
        if state.ephemerals:
            self.zxid += 1
            for path in sorted(state.ephemerals):
                self._remove(path)
                self._fire_entry(path)
        state.changes.notify()

    def changes(self, session: int) -> Notifier:
        """Return the notifier for a session's watch events, reconnects and end.

        Raises:
            SessionExpired: The session does not exist.
        """
        return self._require_session(session).changes

    def _compensate_stall(self, now: float) -> None:
        elapsed = now - self._last_seen
        if elapsed > STALL_THRESHOLD:
            for session in self.sessions.values():
                session.expires += elapsed
        self._last_seen = now

    def _find(self, session: int, now: float) -> _TreeSession:
        self._compensate_stall(now)
        state = self.sessions.get(session)
        if state is not None and state.expires <= now:
            self.end(session)
        return self._require_session(session)

    def _require_session(self, session: int) -> _TreeSession:
        state = self.sessions.get(session)
        if state is None:
            raise SessionExpired(f"session {session:x} expired")
        return state

    # Reading and watching

    def get(self, path: str) -> tuple[bytes, Stat]:
        """Return a znode's data and stat, or raise `NoNode`."""
        node = self._node(path)
        return node.data, node.stat()

    def children(self, path: str) -> list[str]:
        """Return the sorted names of a znode's children, or raise `NoNode`."""
        return sorted(self._node(path).children)

    def watch(self, session: int, path: str, kind: WatchKind) -> None:
        """Set a one-shot watch for a session. Idempotent.

        Raises:
            Unavailable: The session has too many watches.
        """
        _parent_of(path)
        state = self.sessions[session]
        if len(state.watches) >= MAX_WATCHES:
            raise Unavailable(
                f"the session has {len(state.watches)} watches; the limit is {MAX_WATCHES}"
            )
        state.watches.add((path, kind))
        self._watchers.setdefault((path, kind), {})[session] = None

    def events(self, session: int, after: int) -> list[FiredWatch]:
        """Acknowledge a session's watch events up to number ``after``, and return the rest.

        Raises:
            SessionExpired: The session does not exist.
        """
        state = self._require_session(session)
        state.fired = {key: number for key, number in state.fired.items() if number > after}
        return [FiredWatch(number, path, kind) for (path, kind), number in state.fired.items()]

    # Writing

    def multi(self, session: int, ops: Sequence[Op]) -> list[OpResult]:
        """Apply ``ops`` atomically under one zxid and return their results.

        Raises:
            StoreError: The error of the first failed operation; ``detail["op"]`` is its index.
        """
        if len(ops) > MAX_OPS:
            raise ValueTooLarge(f"a multi of {len(ops)} operations; the limit is {MAX_OPS}")
        undo: list[Callable[[], None]] = []
        results: list[OpResult] = []
        fire: list[Callable[[], None]] = []
        self.zxid += 1
        for index, op in enumerate(ops):
            try:
                results.append(self._apply(session, op, undo, fire))
            except StoreError as error:
                for step in reversed(undo):
                    step()
                self.zxid -= 1
                error.detail["op"] = index
                raise
        for step in fire:
            step()
        return results

    def _apply(
        self, session: int, op: Op, undo: list[Callable[[], None]], fire: list[Callable[[], None]]
    ) -> OpResult:
        match op:
            case Check(path, version):
                self._node_at_version(path, version)
                return None
            case Create():
                path = self._create(session, op, undo)
                fire.append(lambda: self._fire_entry(path))
                return Written(path, self._nodes[path].stat())
            case Set(path, data, version):
                node = self._node_at_version(path, version)
                self._set(path, node, data, undo)
                fire.append(lambda: self._fire((path, "data")))
                return Written(path, node.stat())
            case Delete(path, version):
                node = self._node_at_version(path, version)
                if node.children:
                    raise NotEmpty(f"{path} has {len(node.children)} children")
                if path == "/":
                    raise StoreError("the root cannot be deleted")
                self._remove(path)
                undo.append(lambda: self._insert(path, node))
                fire.append(lambda: self._fire_entry(path))
                return None

    def _create(self, session: int, op: Create, undo: list[Callable[[], None]]) -> str:
        check_size(op.path, op.data)
        parent = self._nodes.get(_parent_of(op.path))
        if parent is None:
            raise NoNode(f"{_parent_of(op.path)} does not exist")
        if parent.owner:
            raise StoreError(f"{_parent_of(op.path)} is ephemeral and cannot have children")
        path = op.path
        if op.sequential:
            number = parent.next_sequence
            path = f"{path}{number:0{SEQUENCE_DIGITS}d}"
        if path in self._nodes:
            raise NodeExists(f"{path} exists")
        if len(self._nodes) >= MAX_NODES or self._bytes + len(op.data) > MAX_BYTES:
            raise Unavailable(f"the coordinator is full: {len(self._nodes)} nodes, {self._bytes} B")
        if op.sequential:
            parent.next_sequence = number + 1
            undo.append(lambda: setattr(parent, "next_sequence", number))
        node = _Node(op.data, self.zxid, self.zxid, owner=session if op.ephemeral else 0)
        self._insert(path, node)
        undo.append(lambda: self._remove(path))
        return path

    def _set(self, path: str, node: _Node, data: bytes, undo: list[Callable[[], None]]) -> None:
        check_size(path, data)
        grown = len(data) - len(node.data)
        if self._bytes + grown > MAX_BYTES:
            raise Unavailable(f"the coordinator is full: {self._bytes} bytes")
        before = node.data, node.mzxid, node.version

        def revert() -> None:
            node.data, node.mzxid, node.version = before
            self._bytes -= grown

        undo.append(revert)
        node.data = data
        node.mzxid = self.zxid
        node.version = node.version + 1
        self._bytes += grown

    def _insert(self, path: str, node: _Node) -> None:
        self._nodes[path] = node
        self._nodes[_parent_of(path)].children.add(_name_of(path))
        self._bytes += len(node.data)
        if node.owner:
            self.sessions[node.owner].ephemerals.add(path)

    def _remove(self, path: str) -> None:
        node = self._nodes.pop(path)
        self._nodes[_parent_of(path)].children.discard(_name_of(path))
        self._bytes -= len(node.data)
        if node.owner in self.sessions:
            self.sessions[node.owner].ephemerals.discard(path)

    def _node(self, path: str) -> _Node:
        node = self._nodes.get(path)
        if node is None:
            raise NoNode(f"{path} does not exist")
        return node

    def _node_at_version(self, path: str, version: int) -> _Node:
        node = self._node(path)
        if version not in (ANY, node.version):
            raise BadVersion(f"{path} has version {node.version}, not {version}")
        return node

    # Events

    def _fire_entry(self, path: str) -> None:
        """Fire the watches that are triggered when the znode at ``path`` is created or deleted."""
        self._fire((path, "data"))
        self._fire((path, "children"))
        self._fire((_parent_of(path), "children"))

    def _fire(self, key: WatchKey) -> None:
        for session in self._watchers.pop(key, ()):
            state = self.sessions[session]
            state.watches.discard(key)
            state.events += 1
            state.fired.pop(key, None)
            state.fired[key] = state.events
            state.changes.notify()

    def _unwatch(self, key: WatchKey, session: int) -> None:
        watchers = self._watchers.get(key)
        if watchers is not None:
            watchers.pop(session, None)
            if not watchers:
                del self._watchers[key]


def _parent_of(path: str) -> str:
    """Validate ``path`` and return its parent's path."""
    parts = path.split("/")
    if (
        len(path) > MAX_PATH
        or "\0" in path
        or parts[0]
        or (path != "/" and any(part in ("", ".", "..") for part in parts[1:]))
    ):
        raise StoreError(f"invalid znode path {path[:80]!r}: expected the form /a/b")
    return path.rpartition("/")[0] or "/"


def _name_of(path: str) -> str:
    return path.rpartition("/")[2]

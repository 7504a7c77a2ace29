"""The store's interface: what every back end promises to the recipes above it.

A store is a small tree of nodes as in ZooKeeper (Hunt et al. 2010, "ZooKeeper: Wait-free
coordination for Internet-scale systems"): nodes carry data and a version, ephemeral nodes go with
the session that made them, sequential nodes get a growing number, watches fire once.

A request is tried once. A request that was not sent raises `Unavailable`. A write that was sent and got
no answer raises `OutcomeUnknown`, and the recipe finds out what happened. A read that got no answer
had no outcome and raises `Unavailable` too.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Literal, NamedTuple, Protocol

from paramserver.base.clock import Clock
from paramserver.base.timing import ENSEMBLE_LEASE_FRACTION, LEASE_FRACTION, REJOIN_GRACE
from paramserver.base.waiting import Notifier
from paramserver.errors import ValueTooLarge

ANY = -1
"""The version that matches every version."""

MAX_ZNODE_BYTES = 512 * 1024
"""The most bytes a node may hold; the client refuses more before it sends anything."""

MAX_MULTI_BYTES = 768 * 1024
"""The most bytes that the operations of one multi may hold together."""

SEQUENCE_DIGITS = 10
"""How many digits the number of a sequential node has."""

WatchKind = Literal["data", "children"]
"""``data``: the node is made, changed or deleted; ``children``: nodes right below it are."""

WatchKey = tuple[str, WatchKind]
"""The path that is watched, and the kind of watch."""


class Stat(NamedTuple):
    """The properties of a node besides its data.

    ``czxid`` and ``mzxid`` number the transactions that made and last changed it; ``version``
    counts its changes; ``owner`` is the session of an ephemeral node, else 0.
    """

    czxid: int
    mzxid: int
    version: int
    owner: int


@dataclass(frozen=True, slots=True)
class Check:
    """Demand that a node has this version."""

    path: str
    version: int


@dataclass(frozen=True, slots=True)
class Create:
    """Make a node; a sequential one gets ten digits appended to its name."""

    path: str
    data: bytes
    ephemeral: bool = False
    sequential: bool = False

    def __repr__(self) -> str:
        return f"Create({self.path!r}, {len(self.data)} bytes)"


@dataclass(frozen=True, slots=True)
class Set:
    """Change a node's data, if it has this version."""

    path: str
    data: bytes
    version: int

    def __repr__(self) -> str:
        return f"Set({self.path!r}, {len(self.data)} bytes, version {self.version})"


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a node without children, if it has this version."""

    path: str
    version: int


Op = Check | Create | Set | Delete


class Written(NamedTuple):
    """A node that was made or changed, and its new stat."""

    path: str
    stat: Stat


OpResult = Written | None
"""None for check and delete."""


class FiredWatch(NamedTuple):
    """A watch of this kind that fired; the events of a session are numbered."""

    number: int
    path: str
    kind: str


class SessionState(Enum):
    """The state of a session.

    A new store is SUSPENDED until it reaches its host. From EXPIRED the store opens a new
    session, under another id, as soon as it can.
    """

    CONNECTED = "connected"
    SUSPENDED = "suspended"
    EXPIRED = "expired"
    CLOSED = "closed"


class StoreSession:
    """A session with the host: the id that owns ephemeral nodes, and its lease.

    ``timeout`` is T in seconds: a host that hears nothing for T forgets the session. While the
    clock is below ``lease_deadline`` (the send time of the last request whose answer proves the
    session, plus ``lease`` of T) the host certainly has not.

    If ``single``, one host serves every peer, and each of its answers proves the session. In an
    ensemble only the answer to a write or a sync proves it, since all servers agree on those: any
    other answer may come from a server that is cut off. A sign of life reaches the server that forgets
    sessions up to half a tick later, T/4 at most; so there the lease is T/2, and signs of life follow
    each other sooner.

    ``changes`` is notified at each change of state.
    """

    def __init__(
        self, timeout: float, clock: Clock = time.monotonic, *, single: bool = True
    ) -> None:
        self.timeout = timeout
        self.clock = clock
        self.single = single
        self.lease = LEASE_FRACTION if single else ENSEMBLE_LEASE_FRACTION
        self._connected_at = float("inf")
        self._left_at = float("-inf")
        self.id = 0
        self.state = SessionState.SUSPENDED
        self.lease_deadline = float("-inf")
        self.past: deque[int] = deque(maxlen=64)
        self.changes = Notifier()

    def __repr__(self) -> str:
        return f"<StoreSession {self.id:x} {self.state.value}>"

    @property
    def leased(self) -> bool:
        """True if the host cannot have forgotten the session: connected, and the lease runs."""
        return self.state is SessionState.CONNECTED and self.clock() < self.lease_deadline

    @property
    def lag(self) -> float | None:
        """Seconds since the last request was sent that got an answer; None before the first."""
        answered = self.lease_deadline - self.lease * self.timeout
        return self.clock() - answered if answered > float("-inf") else None

    @property
    def quiesced(self) -> bool:
        """True if every peer without ephemeral nodes has gone.

        After a long absence of an ensemble every session is another, and each peer comes back, with its
        nodes, in its own time. So no peer counts as gone for T and a little more. An interruption of
        this peer alone, shorter than its lease, says nothing about the others.
        """
        return self.single or self.clock() - self._connected_at > self.timeout + REJOIN_GRACE

    async def connected(self, seconds: float) -> bool:
        """Wait until connected or closed, at most ``seconds``; return True if connected."""
        ends = (SessionState.CONNECTED, SessionState.CLOSED)
        await self.changes.until(lambda: self.state in ends, seconds)
        return self.state is SessionState.CONNECTED

    # For back ends

    def move(self, state: SessionState, *, session: int | None = None) -> None:
        """Go to ``state``, under the id ``session`` if given, and notify ``changes``."""
        if session is not None and session != self.id:
            self._left_at = float("-inf")
            if self.id:
                self.past.append(self.id)
            self.id = session
            self.lease_deadline = float("-inf")
        if state is self.state:
            return
        if self.state is SessionState.CONNECTED:
            self._left_at = self.clock()
        self.state = state
        if state is SessionState.CONNECTED and (
            self.clock() - self._left_at > self.lease * self.timeout
        ):
            self._connected_at = self.clock()
        self.changes.notify()

    def acknowledge(self, session: int, sent: float) -> None:
        """Note that a request sent at ``sent`` under the id ``session`` was answered."""
        if session == self.id:
            self.lease_deadline = max(self.lease_deadline, sent + self.lease * self.timeout)


class CoordinationStore(Protocol):
    """A coordination store, as one session sees it."""

    @property
    def session(self) -> StoreSession:
        """The session; it lives as long as the store, its id changes at expiry."""

    @property
    def host(self) -> str:
        """The name of the host, for messages."""

    async def create(
        self, path: str, data: bytes, *, ephemeral: bool = False, sequential: bool = False
    ) -> Written:
        """Make a node; return its path, with the number of a sequential one, and its stat.

        Raises:
            NodeExists, NoNode (of the parent), ValueTooLarge, Unavailable, OutcomeUnknown,
            SessionExpired
        """

    async def get(self, path: str) -> tuple[bytes, Stat]:
        """Return a node's data and stat.

        Raises:
            NoNode, Unavailable, SessionExpired
        """

    async def set(self, path: str, data: bytes, version: int) -> Stat:
        """Change a node's data, if it has ``version`` (-1: any); return its new stat.

        Raises:
            NoNode, BadVersion, ValueTooLarge, Unavailable, OutcomeUnknown, SessionExpired
        """

    async def delete(self, path: str, version: int) -> None:
        """Delete a node, if it has ``version`` (-1: any).

        Raises:
            NoNode, BadVersion, NotEmpty, Unavailable, OutcomeUnknown, SessionExpired
        """

    async def children(self, path: str) -> list[str]:
        """Return the names right below a node, sorted.

        Raises:
            NoNode, Unavailable, SessionExpired
        """

    async def multi(self, ops: Sequence[Op]) -> list[OpResult]:
        """Carry out all of ``ops`` or none.

        Raises:
            The error of the first op that fails; ``detail["op"]`` is its index.
        """

    def watch(self, path: str, kind: WatchKind) -> asyncio.Future[None]:
        """Return a future that is done once after something changed.

        A read that begins after this call sees either the state before, and the future will be done
        when that changes, or the state after. It may be done without cause: after an interruption,
        or with a new session. A node that does not exist can be watched.
        """

    async def sync(self, path: str) -> None:
        """Make reads that follow see every write finished before, of any session.

        Raises:
            Unavailable, SessionExpired
        """

    async def close(self) -> None:
        """Leave: end the session and its ephemeral nodes at once if the host can be reached."""


def check_size(path: str, data: bytes) -> None:
    """Refuse a value of more than 512 KiB.

    Raises:
        ValueTooLarge
    """
    if len(data) > MAX_ZNODE_BYTES:
        raise ValueTooLarge(
            f"{path} would hold {len(data)} bytes; the coordinator's limit is {MAX_ZNODE_BYTES}"
        )


def check_sizes(ops: Sequence[Op]) -> None:
    """Refuse operations with a value of more than 512 KiB, or of more than 768 KiB together.

    Raises:
        ValueTooLarge
    """
    total = 0
    for op in ops:
        if isinstance(op, Create | Set):
            check_size(op.path, op.data)
            total += len(op.data)
    if total > MAX_MULTI_BYTES:
        raise ValueTooLarge(
            f"a multi of {total} bytes; the coordinator's limit is {MAX_MULTI_BYTES}"
        )

"""The coordination store interface that every backend implements.

A store is a small tree of znodes, as in ZooKeeper (Hunt et al. 2010, "ZooKeeper: Wait-free
coordination for Internet-scale systems"). Znodes have data and a version, ephemeral znodes are
deleted when their session ends, sequential znodes get an increasing suffix, and watches fire once.

The store never retries. A request that was not sent, or a read without a reply, raises
`Unavailable`. A write without a reply raises `OutcomeUnknown`, which the caller must resolve.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import Literal, NamedTuple, Protocol

from paramserver.base import (
    ENSEMBLE_VALIDITY_FRACTION,
    REJOIN_GRACE,
    VALIDITY_FRACTION,
    Clock,
    Notifier,
)
from paramserver.errors import ValueTooLarge
from paramserver.rpc import RequestMessage

ANY = -1
"""The version that matches every version."""

MAX_ZNODE_BYTES = 512 * 1024
"""Maximum size of a znode's data; checked by the client before sending."""

MAX_MULTI_BYTES = 768 * 1024
"""Maximum total data size of the operations in one transaction."""

SEQUENCE_DIGITS = 10
"""Number of digits in the suffix of a sequential znode."""

WatchKind = Literal["data", "children"]
"""``data`` fires when the znode is created, changed or deleted; ``children`` when its list of
children changes.
"""

WatchKey = tuple[str, WatchKind]
"""The path that is watched, and the kind of watch."""


class Stat(NamedTuple):
    """Znode metadata.

    Attributes:
        czxid: ID of the transaction that created the znode.
        mzxid: ID of the transaction that last modified it.
        version: Number of changes to its data.
        owner: Session ID for an ephemeral znode, otherwise 0.
    """

    czxid: int
    mzxid: int
    version: int
    owner: int


class Check(NamedTuple):
    """Fail the transaction unless the znode has this version."""

    path: str
    version: int
    kind: Literal["check"] = "check"


class Create(NamedTuple):
    """Create a znode. A sequential znode gets a ten-digit suffix."""

    path: str
    data: bytes
    ephemeral: bool = False
    sequential: bool = False
    kind: Literal["create"] = "create"

    def __repr__(self) -> str:
        return f"Create({self.path!r}, {len(self.data)} bytes)"


class Set(NamedTuple):
    """Replace a znode's data if its version matches."""

    path: str
    data: bytes
    version: int
    kind: Literal["set"] = "set"

    def __repr__(self) -> str:
        return f"Set({self.path!r}, {len(self.data)} bytes, version {self.version})"


class Delete(NamedTuple):
    """Delete a childless znode if its version matches."""

    path: str
    version: int
    kind: Literal["delete"] = "delete"


Op = Check | Create | Set | Delete
"""An operation in a transaction. It is sent as a list, in which ``kind`` identifies the class."""


class Written(NamedTuple):
    """Path and new stat of a created or modified znode."""

    path: str
    stat: Stat


OpResult = Written | None
"""Result of one operation; None for `Check` and `Delete`."""


class FiredWatch(NamedTuple):
    """A watch event, with a sequence number that increases within the session."""

    number: int
    path: str
    kind: str


class SessionState(Enum):
    """Connection state of a session.

    A new store is SUSPENDED until it connects. After EXPIRED, it opens a new session with a new ID
    as soon as possible.
    """

    CONNECTED = "connected"
    SUSPENDED = "suspended"
    EXPIRED = "expired"
    CLOSED = "closed"


class StoreSession:
    """Client-side state of a session: the ID that owns ephemeral znodes, and its validity.

    With a single server, every reply renews the session. With an ensemble, only replies to writes and
    syncs do, since other replies may come from a partitioned server. A keepalive may also reach the
    ensemble's leader up to half a tick late, which is at most a quarter of the session timeout T. With
    an ensemble, a renewal therefore guarantees the session for only T/2, and keepalives are sent more
    often.

    Attributes:
        timeout: Session timeout T in seconds; the server expires a session that is idle for T.
        single: True if one server serves all peers, False for a ZooKeeper ensemble.
        validity: How long a renewal guarantees the session, as a fraction of T.
        valid_until: Time before which the session cannot have expired: the send time of the
            last request that renewed the session, plus the validity.
        past: IDs of this client's previous sessions.
        changes: Notified on every state change.
    """

    def __init__(
        self, timeout: float, clock: Clock = time.monotonic, *, single: bool = True
    ) -> None:
        self.timeout = timeout
        self.clock = clock
        self.single = single
        self.validity = VALIDITY_FRACTION if single else ENSEMBLE_VALIDITY_FRACTION
        self._connected_at = float("inf")
        self._left_at = float("-inf")
        self.id = 0
        self.state = SessionState.SUSPENDED
        self.valid_until = float("-inf")
        self.past: deque[int] = deque(maxlen=64)
        self.changes = Notifier()

    def __repr__(self) -> str:
        return f"<StoreSession {self.id:x} {self.state.value}>"

    @property
    def is_valid(self) -> bool:
        """True if the session is connected and was renewed so recently that it cannot have expired."""
        return self.state is SessionState.CONNECTED and self.clock() < self.valid_until

    @property
    def lag(self) -> float | None:
        """The seconds since the last request that renewed the session was sent, or None if none has."""
        answered = self.valid_until - self.validity * self.timeout
        return self.clock() - answered if answered > float("-inf") else None

    @property
    def quiesced(self) -> bool:
        """True if every live peer has had time to register, so that a missing peer has really left.

        After a long outage of an ensemble, all sessions have expired and the peers register again at
        different times. So this is False for the session timeout plus a grace period after
        reconnecting. A disconnection that is too short to expire a session does not restart that
        period.
        """
        return self.single or self.clock() - self._connected_at > self.timeout + REJOIN_GRACE

    async def connected(self, seconds: float) -> bool:
        """Wait until connected or closed, at most ``seconds``; return True if connected."""
        ends = (SessionState.CONNECTED, SessionState.CLOSED)
        await self.changes.until(lambda: self.state in ends, seconds)
        return self.state is SessionState.CONNECTED

    # For backends

    def move(self, state: SessionState, *, session: int | None = None) -> None:
        """Change the session's state, and its ID if ``session`` is given, and notify the waiters."""
        if session is not None and session != self.id:
            self._left_at = float("-inf")
            if self.id:
                self.past.append(self.id)
            self.id = session
            self.valid_until = float("-inf")
        if state is self.state:
            return
        if self.state is SessionState.CONNECTED:
            self._left_at = self.clock()
        self.state = state
        if state is SessionState.CONNECTED and (
            self.clock() - self._left_at > self.validity * self.timeout
        ):
            self._connected_at = self.clock()
        self.changes.notify()

    def acknowledge(self, session: int, sent: float) -> None:
        """Extend the time for which the session is known to be valid, because the server replied.

        ``sent`` is the time at which the request was sent. The reply is ignored if ``session``, the ID
        of the session that sent the request, is no longer the current ID.
        """
        if session == self.id:
            self.valid_until = max(self.valid_until, sent + self.validity * self.timeout)


def check_size(path: str, data: bytes) -> None:
    """Raise `ValueTooLarge` if ``data`` exceeds `MAX_ZNODE_BYTES`."""
    if len(data) > MAX_ZNODE_BYTES:
        raise ValueTooLarge(
            f"{path} would hold {len(data)} bytes; the coordinator's limit is {MAX_ZNODE_BYTES}"
        )


def check_sizes(ops: Sequence[Op]) -> None:
    """Raise `ValueTooLarge` if ``ops`` exceed `MAX_ZNODE_BYTES` each or `MAX_MULTI_BYTES` in all."""
    total = 0
    for op in ops:
        if isinstance(op, Create | Set):
            check_size(op.path, op.data)
            total += len(op.data)
    if total > MAX_MULTI_BYTES:
        raise ValueTooLarge(
            f"a multi of {total} bytes; the coordinator's limit is {MAX_MULTI_BYTES}"
        )


class StoreLink(Protocol):
    """The interface of a client's connection to the server of the coordination store."""

    async def request[A](self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a request, without retries, and return the reply within ``timeout`` seconds.

        Raises:
            Unreachable: The request was not sent.
            RequestFailed: The request may have been sent, but no reply arrived.
            ParamserverError: The server replied with an error.
        """

    async def close(self) -> None:
        """Close the connection but not the session."""


Dial = Callable[[float], Awaitable[StoreLink]]
"""Opens a link within the given number of seconds.

Raises:
    Unreachable: The server did not respond.
    NotReady: The server rejected the client: wrong secret, cluster or protocol version.
"""

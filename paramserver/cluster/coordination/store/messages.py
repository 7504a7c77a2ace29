"""Request and reply messages of the coordination store (message kinds 32 to 63)."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.cluster.coordination.store.interface import (
    FiredWatch,
    Op,
    OpResult,
    Stat,
)
from paramserver.rpc import RequestMessage, message


class Caller(NamedTuple):
    """The sender of a request: its session's ID, and the number of its connection in that session."""

    session: int
    attachment: int


@message(33)
class SessionOpened:
    """Reply to `OpenSession`, with the session's ID and its negotiated timeout in seconds.

    ``attachment`` is the number of this connection within the session, counted from 1.
    """

    session: int
    attachment: int
    timeout: float


@message(32)
class OpenSession(RequestMessage[SessionOpened]):
    """Resume ``session``, or open a new session if it is 0."""

    session: int
    timeout: float


@message(36)
class Done:
    """Reply to a request that has no result."""


@message(34)
class CloseSession(RequestMessage[Done]):
    """Close the caller's session."""

    caller: Caller


@message(35)
class KeepAlive(RequestMessage[Done]):
    """Heartbeat that keeps the caller's session from expiring."""

    caller: Caller


@message(38)
class GetNodeReply:
    """Reply to `GetNode`."""

    data: bytes
    stat: Stat


@message(37)
class GetNode(RequestMessage[GetNodeReply]):
    """Request a znode's data and stat."""

    caller: Caller
    path: str


@message(40)
class ListChildrenReply:
    """Reply to `ListChildren`."""

    names: list[str]


@message(39)
class ListChildren(RequestMessage[ListChildrenReply]):
    """Request the names of a znode's children."""

    caller: Caller
    path: str


@message(42)
class TransactReply:
    """Reply to `Transact`: one result per operation."""

    results: list[OpResult]


@message(41)
class Transact(RequestMessage[TransactReply]):
    """Apply the operations atomically (ZooKeeper's multi)."""

    caller: Caller
    ops: list[Op]


@message(43)
class AddWatch(RequestMessage[Done]):
    """Set a one-shot watch on ``path``."""

    caller: Caller
    path: str
    kind: str


@message(45)
class AwaitEventsReply:
    """Reply to `AwaitEvents`: the watches that fired."""

    events: list[FiredWatch]


@message(44)
class AwaitEvents(RequestMessage[AwaitEventsReply]):
    """Long-poll up to ``wait`` seconds for watch events numbered above ``after``."""

    caller: Caller
    after: int
    wait: float


@message(46)
class SyncTree(RequestMessage[Done]):
    """Wait until all previously completed writes are visible to the caller (ZooKeeper's sync)."""

    caller: Caller
    path: str

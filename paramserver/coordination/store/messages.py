"""Request and reply messages of the coordination store."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.coordination.store.interface import (
    FiredWatch,
    Op,
    OpResult,
    Stat,
)
from paramserver.rpc import Done, RequestMessage, message


class Caller(NamedTuple):
    """The sender of a request: its session's ID, and the number of its connection in that session."""

    session: int
    attachment: int


@message(1500)
class SessionOpened:
    """Reply to `OpenSession`, with the session's ID and its negotiated timeout in seconds.

    ``attachment`` is the number of this connection within the session, counted from 1.
    """

    session: int
    attachment: int
    timeout: float


@message(1501)
class OpenSession(RequestMessage[SessionOpened]):
    """Resume ``session``, or open a new session if it is 0."""

    session: int
    timeout: float


@message(1503)
class CloseSession(RequestMessage[Done]):
    """Close the caller's session."""

    caller: Caller


@message(1504)
class KeepAlive(RequestMessage[Done]):
    """Heartbeat that keeps the caller's session from expiring."""

    caller: Caller


@message(1505)
class GetNodeReply:
    """Reply to `GetNode`."""

    data: bytes
    stat: Stat


@message(1506)
class GetNode(RequestMessage[GetNodeReply]):
    """Request a znode's data and stat."""

    caller: Caller
    path: str


@message(1507)
class ListChildrenReply:
    """Reply to `ListChildren`."""

    names: list[str]


@message(1508)
class ListChildren(RequestMessage[ListChildrenReply]):
    """Request the names of a znode's children."""

    caller: Caller
    path: str


@message(1509)
class TransactReply:
    """Reply to `Transact`: one result per operation."""

    results: list[OpResult]


@message(1510)
class Transact(RequestMessage[TransactReply]):
    """Apply the operations atomically (ZooKeeper's multi)."""

    caller: Caller
    ops: list[Op]


@message(1511)
class AddWatch(RequestMessage[Done]):
    """Set a one-shot watch on ``path``."""

    caller: Caller
    path: str
    kind: str


@message(1512)
class AwaitEventsReply:
    """Reply to `AwaitEvents`: the watches that fired."""

    events: list[FiredWatch]


@message(1513)
class AwaitEvents(RequestMessage[AwaitEventsReply]):
    """Long-poll up to ``wait`` seconds for watch events numbered above ``after``."""

    caller: Caller
    after: int
    wait: float


@message(1514)
class SyncTree(RequestMessage[Done]):
    """Wait until all previously completed writes are visible to the caller (ZooKeeper's sync)."""

    caller: Caller
    path: str

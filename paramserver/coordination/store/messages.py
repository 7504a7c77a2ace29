"""Messages between a store's host and its users. Kinds 32 to 63.

An operation of a multi travels as an `OpRecord`, whatever its kind.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.coordination.store.interface import (
    Check,
    Create,
    Delete,
    FiredWatch,
    Op,
    OpResult,
    Set,
    Stat,
)
from paramserver.errors import BadMessage
from paramserver.wire.registry import RequestMessage, message


class Caller(NamedTuple):
    """Who asks: a session, and which attachment to it."""

    session: int
    attachment: int


class OpRecord(NamedTuple):
    """An operation of the kind "check", "create", "set" or "delete"; the others' fields are empty."""

    kind: str
    path: str
    data: bytes = b""
    version: int = 0
    ephemeral: bool = False
    sequential: bool = False


@message(33)
class SessionOpened:
    """Answer to `OpenSession`: the caller's session and attachment from now on; T in seconds."""

    session: int
    attachment: int
    timeout: float


@message(32)
class OpenSession(RequestMessage[SessionOpened]):
    """Open a session, or take up ``session`` again if that is not 0."""

    session: int
    timeout: float


@message(36)
class Done:
    """Answer to a request that returns nothing."""


@message(34)
class CloseSession(RequestMessage[Done]):
    """End the caller's session."""

    caller: Caller


@message(35)
class KeepAlive(RequestMessage[Done]):
    """Prove that the caller is alive."""

    caller: Caller


@message(38)
class GetNodeReply:
    """Answer to `GetNode`."""

    data: bytes
    stat: Stat


@message(37)
class GetNode(RequestMessage[GetNodeReply]):
    """Ask for a node's data and stat."""

    caller: Caller
    path: str


@message(40)
class ListChildrenReply:
    """Answer to `ListChildren`."""

    names: list[str]


@message(39)
class ListChildren(RequestMessage[ListChildrenReply]):
    """Ask for the names below a node."""

    caller: Caller
    path: str


@message(42)
class TransactReply:
    """Answer to `Transact`."""

    results: list[OpResult]


@message(41)
class Transact(RequestMessage[TransactReply]):
    """Carry out all of these operations or none."""

    caller: Caller
    ops: list[OpRecord]


@message(43)
class AddWatch(RequestMessage[Done]):
    """Tell the caller once when something changes at ``path``."""

    caller: Caller
    path: str
    kind: str


@message(45)
class AwaitEventsReply:
    """Answer to `AwaitEvents`: the watches that fired."""

    events: list[FiredWatch]


@message(44)
class AwaitEvents(RequestMessage[AwaitEventsReply]):
    """Ask for events numbered beyond ``after``, for ``wait`` seconds at most."""

    caller: Caller
    after: int
    wait: float


@message(46)
class SyncTree(RequestMessage[Done]):
    """Ask for an answer once the caller can read every write finished before, of any session."""

    caller: Caller
    path: str


def op_to_wire(op: Op) -> OpRecord:
    """Return an operation in its wire form."""
    match op:
        case Check(path, version):
            return OpRecord("check", path, version=version)
        case Create(path, data, ephemeral, sequential):
            return OpRecord("create", path, data, 0, ephemeral, sequential)
        case Set(path, data, version):
            return OpRecord("set", path, data, version)
        case Delete(path, version):
            return OpRecord("delete", path, version=version)


def op_from_wire(op: OpRecord) -> Op:
    """Return the operation of its wire form.

    Raises:
        BadMessage: there is no such operation.
    """
    kind, path, data, version, ephemeral, sequential = op
    match kind:
        case "check":
            return Check(path, version)
        case "create":
            return Create(path, data, ephemeral, sequential)
        case "set":
            return Set(path, data, version)
        case "delete":
            return Delete(path, version)
    raise BadMessage(f"{kind!r} is no operation: check, create, set or delete")

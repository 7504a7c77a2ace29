"""Serves coordination store requests from a znode tree, to local and remote clients."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from typing import Any, cast

from paramserver.base import Clock
from paramserver.coordination.store.messages import (
    AddWatch,
    AwaitEvents,
    AwaitEventsReply,
    Caller,
    CloseSession,
    GetNode,
    GetNodeReply,
    KeepAlive,
    ListChildren,
    ListChildrenReply,
    OpenSession,
    SessionOpened,
    SyncTree,
    Transact,
    TransactReply,
)
from paramserver.coordination.store.tree import Tree
from paramserver.errors import BadMessage, Unavailable, Unsupported
from paramserver.rpc import Done, Handler, Request, RequestMessage, Response

MAX_WAIT = 30.0
"""Maximum duration of one long poll for watch events, in seconds."""

MAX_EVENTS = 500
"""Maximum number of watch events per reply."""


class StoreService:
    """Serves coordination store requests from a `Tree`.

    All requests except `AwaitEvents` are handled synchronously, so a client's requests are applied
    in arrival order.

    Args:
        tree: The znode tree to serve.
        clock: Monotonic time source, in seconds.
    """

    def __init__(self, tree: Tree, clock: Clock = time.monotonic) -> None:
        self._tree = tree
        self._clock = clock
        self._operations: dict[type, Callable[[Any], object]] = {
            OpenSession: self._open,
            CloseSession: self._close,
            KeepAlive: self._ping,
            SyncTree: self._ping,  # a single tree is always up to date
            GetNode: self._get,
            ListChildren: self._children,
            Transact: self._transact,
            AddWatch: self._arm,
        }

    @property
    def handlers(self) -> Mapping[type, Handler]:
        """Request handlers by message class, for `paramserver.rpc.tcp.server.Server`."""
        return {
            AwaitEvents: self._handle_events,
            **dict.fromkeys(self._operations, self._handle_now),
        }

    async def _handle_events(self, request: Request[AwaitEvents]) -> Response:
        return Response(await self._events(request.message))

    def _handle_now(self, request: Request[object]) -> Response:
        return Response(self._operations[type(request.message)](request.message))

    async def answer[A](self, message: RequestMessage[A]) -> A:
        """Handle a request from this process and return the reply.

        Raises:
            StoreError: The operation failed.
            Unsupported: The message is not a store request.
        """
        if isinstance(message, AwaitEvents):
            return cast(A, await self._events(message))
        answer = self._operations.get(type(message))
        if answer is None:
            raise Unsupported(f"the coordinator does not serve {type(message).__name__}")
        return cast(A, answer(message))

    def _touch(self, caller: Caller) -> int:
        session, attachment = caller
        self._tree.touch(session, attachment, self._clock())
        return session

    def _open(self, message: OpenSession) -> SessionOpened:
        now = self._clock()
        if message.session:
            session = message.session
            attachment, timeout = self._tree.attach(session, now)
        else:
            session = secrets.randbits(62) + 1
            attachment, timeout = self._tree.open(session, message.timeout, now)
        return SessionOpened(session=session, attachment=attachment, timeout=timeout)

    def _close(self, message: CloseSession) -> Done:
        self._tree.end(self._touch(message.caller))
        return Done()

    def _ping(self, message: KeepAlive | SyncTree) -> Done:
        self._touch(message.caller)
        return Done()

    def _get(self, message: GetNode) -> GetNodeReply:
        self._touch(message.caller)
        data, stat = self._tree.get(message.path)
        return GetNodeReply(data=data, stat=stat)

    def _children(self, message: ListChildren) -> ListChildrenReply:
        self._touch(message.caller)
        return ListChildrenReply(names=self._tree.children(message.path))

    def _transact(self, message: Transact) -> TransactReply:
        session = self._touch(message.caller)
        return TransactReply(self._tree.multi(session, message.ops))

    def _arm(self, message: AddWatch) -> Done:
        session = self._touch(message.caller)
        match message.kind:
            case "data" | "children":
                self._tree.watch(session, message.path, message.kind)
            case _:
                raise BadMessage(f"invalid watch kind {message.kind!r}: use data or children")
        return Done()

    async def _events(self, message: AwaitEvents) -> AwaitEventsReply:
        session = self._touch(message.caller)
        attachment = message.caller.attachment
        tree = self._tree

        def due() -> bool:
            return not tree.attached(session, attachment) or bool(
                tree.events(session, message.after)
            )

        await tree.changes(session).until(due, min(message.wait, MAX_WAIT))
        events = tree.events(session, message.after)
        if not tree.attached(session, attachment):
            raise Unavailable("the session moved to another connection")
        return AwaitEventsReply(events=events[:MAX_EVENTS])

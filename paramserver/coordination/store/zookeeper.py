"""Translates coordination store messages to ZooKeeper requests on one connection.

Reconnection and renewal are handled by `SessionKeeper`, as for every backend.

ZooKeeper discards watches when their connection closes. Instead of restoring them, the client fires
all watches on reconnect and the watchers read again; the store interface allows spurious events.
"""

from __future__ import annotations

import asyncio
import hashlib
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from aiozk import protocol
from aiozk.exc import ResponseError

from paramserver.base import Notifier
from paramserver.coordination.store.interface import (
    Check,
    Create,
    FiredWatch,
    Op,
    OpResult,
    Set,
    Stat,
    Written,
)
from paramserver.coordination.store.messages import (
    AddWatch,
    AwaitEvents,
    AwaitEventsReply,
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
from paramserver.coordination.store.zookeeper_connection import (
    DECODE_ERRORS,
    ErrorCode,
    SessionRecord,
    ZooKeeperConnection,
)
from paramserver.errors import (
    AuthenticationFailed,
    ConnectionLost,
    DeadlineExceeded,
    Forbidden,
    NodeExists,
    NoNode,
    SessionExpired,
    Unsupported,
)
from paramserver.rpc import Done, RequestMessage

ROLLED_BACK_CODES = (0, -2)
"""ZooKeeper's result codes for the other operations of a multi in which one failed."""
MAX_EVENTS = 65536
MODIFY_PERMISSIONS = 0b11110
"""ACL bits for write, create, delete and admin."""
DIGESTS = ("sha1", "sha256", "sha384", "sha512", "sha3_256", "sha3_384", "sha3_512")
"""Hash algorithms that ZooKeeper's digest authentication may use; sha1 is the default."""
CREATED = 1
DELETED = 2
CHANGED = 3
CHILDREN = 4

CLOSE_CAUSES = (
    "as it does if this host has reached its limit on connections (maxClientCnxns), if it has no "
    "quorum, or if it expects TLS"
)
"""Why a server closes a connection that it has just accepted."""


@dataclass(frozen=True, slots=True)
class ZooKeeperCredentials:
    """ZooKeeper credentials: an authentication scheme, such as "digest", and its secret."""

    scheme: str
    secret: bytes = field(repr=False)

    def guards(self, acl: Iterable[Any]) -> bool:
        """Return True if ``acl`` lets only holders of these credentials modify the znode.

        The ACL must contain the digest of these credentials. It may also contain x509 entries, because
        ZooKeeper adds the creator's client certificate to the ACL. An attacker's znode may list a
        certificate too, but the attacker cannot compute the digest.
        """
        user = self.secret.partition(b":")[0].decode(errors="replace")
        own = set()
        for name in DIGESTS:
            digest = hashlib.new(name, self.secret, usedforsecurity=False).digest()
            own.add((self.scheme, f"{user}:{b64encode(digest).decode()}"))
        may_change = {
            (entry.id.scheme, entry.id.id) for entry in acl if entry.perms & MODIFY_PERMISSIONS
        }
        return bool(may_change & own) and all(kind == "x509" for kind, _ in may_change - own)


class ZooKeeperLink:
    """A `StoreLink` over one ZooKeeper connection.

    Args:
        reader: The connection's input stream.
        writer: The connection's output stream.
        host: The server's host:port, for messages.
        chroot: Prefix of all znode paths; empty or starting with a slash.
        record: Session state that persists across connections.
        credentials: Sent on every connection. If given, new znodes are restricted to them.
        create_chroot: Create the chroot path if it is missing.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        host: str,
        chroot: str,
        record: SessionRecord,
        credentials: ZooKeeperCredentials | None,
        *,
        create_chroot: bool = True,
    ) -> None:
        self._create_chroot = create_chroot
        self._host = host
        self._chroot = chroot
        self._record = record
        self._credentials = credentials
        self._acl = [protocol.AUTHED_UNRESTRICTED if credentials else protocol.UNRESTRICTED_ACCESS]
        self._events: deque[FiredWatch] = deque()
        self._changes = Notifier()
        self._connection = ZooKeeperConnection(
            reader, writer, host, record, on_event=self._on_event, on_end=self._changes.notify
        )

    # The link

    async def request[A](self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a request, without retries, and return the reply within ``timeout`` seconds.

        Raises:
            Unreachable: The request was not sent.
            RequestFailed: The request was sent, but no valid reply arrived.
            StoreError: ZooKeeper replied with an error.
            AuthenticationFailed: ZooKeeper rejected the credentials.
        """
        try:
            async with asyncio.timeout(timeout):
                return cast(A, await self._dispatch(message))
        except DECODE_ERRORS as error:
            self._connection.end(f"a corrupt reply: {error}")
            raise ConnectionLost(
                f"ZooKeeper at {self._host} sent a corrupt reply to {type(message).__name__}"
            ) from error
        except TimeoutError:
            raise DeadlineExceeded(
                f"no reply from ZooKeeper at {self._host} to {type(message).__name__} within "
                f"{timeout:g} s"
            ) from None

    async def close(self) -> None:
        """Close the connection but not the session."""
        await self._connection.close()

    async def _dispatch(self, message: object) -> object:
        match message:
            case OpenSession():
                return await self._open(message)
            case KeepAlive():
                # Not a ping: a server partitioned from the quorum still replies to pings.
                await self._connection.call(protocol.SyncRequest(path="/"), "/")
                return Done()
            case GetNode(path=path):
                request = protocol.GetDataRequest(path=self._full(path), watch=False)
                response = protocol.GetDataResponse.deserialize(
                    await self._connection.call(request, path)
                )
                return GetNodeReply(data=response.data or b"", stat=_stat(response.stat))
            case ListChildren(path=path):
                return ListChildrenReply(names=await self._children(path, watch=False))
            case Transact(ops=ops):
                return TransactReply(results=await self._transact(ops))
            case AddWatch(path=path, kind="data"):
                await self._exists(path)
                return Done()
            case AddWatch(path=path):
                await self._watch_children(path)
                return Done()
            case AwaitEvents(after=after, wait=wait):
                return await self._await_events(after, wait)
            case SyncTree(path=path):
                await self._connection.call(protocol.SyncRequest(path=self._full(path)), path)
                return Done()
            case CloseSession():
                await self._connection.call(protocol.CloseRequest(), "/")
                return Done()
        raise Unsupported(f"ZooKeeper does not support {type(message).__name__}")

    # The session

    async def _open(self, message: OpenSession) -> SessionOpened:
        record = self._record
        resuming = message.session != 0 and message.session == record.session
        connect = protocol.ConnectRequest(
            protocol_version=0,
            last_seen_zxid=record.zxid,
            timeout=max(round(message.timeout * 1000), 1),
            session_id=message.session if resuming else 0,
            password=record.password if resuming else bytes(16),
            read_only=False,
        )
        self._connection.write(connect.serialize())
        try:
            response = protocol.ConnectResponse.deserialize(await self._connection.read())
        except (OSError, EOFError, *DECODE_ERRORS) as error:
            record.refused.setdefault(self._host, asyncio.get_running_loop().time())
            self._connection.end("closed during the handshake")
            raise ConnectionLost(
                f"ZooKeeper at {self._host} closed the connection during the handshake, {CLOSE_CAUSES}"
            ) from error
        record.refused.clear()
        if not response.session_id:
            raise SessionExpired(f"ZooKeeper at {self._host} expired the session")
        record.session = response.session_id
        record.password = response.password
        self._connection.start()
        if self._credentials is not None:
            await self._authenticate(self._credentials)
        if not resuming and self._create_chroot:
            await self._ensure_chroot()
        return SessionOpened(
            session=response.session_id, attachment=0, timeout=response.timeout / 1000
        )

    async def _authenticate(self, credentials: ZooKeeperCredentials) -> None:
        request = protocol.AuthRequest(type=0, scheme=credentials.scheme, auth=credentials.secret)
        try:
            await self._connection.call(request, "/")
        except ErrorCode as error:
            raise AuthenticationFailed(
                f"ZooKeeper at {self._host} rejected the credentials ({credentials.scheme}): "
                "see cluster.zookeeper.auth_file"
            ) from error

    async def _ensure_chroot(self) -> None:
        names = self._chroot.split("/")[1:]
        for depth in range(len(names)):
            path = "/" + "/".join(names[: depth + 1])
            try:
                # Check first: without permission on the parent, create gives NoAuth, not NodeExists.
                await self._connection.call(protocol.ExistsRequest(path=path, watch=False), path)
                continue
            except NoNode:
                pass
            request = protocol.Create2Request(path=path, data=b"", acl=self._acl, flags=0)
            try:
                await self._connection.call(request, path)
            except NodeExists:
                continue
            except Forbidden as error:
                raise AuthenticationFailed(
                    f"cannot create {path} at ZooKeeper {self._host}: create it manually, or set "
                    "credentials with permission (cluster.zookeeper.auth_file)"
                ) from error

    # Nodes

    def _full(self, path: str) -> str:
        return (self._chroot + path).rstrip("/") or "/"

    def _own(self, path: str) -> str:
        return path[len(self._chroot) :] or "/"

    async def _exists(self, path: str) -> bool:
        """Set a data watch on ``path``; return True if the znode exists."""
        request = protocol.ExistsRequest(path=self._full(path), watch=True)
        try:
            await self._connection.call(request, path)
        except NoNode:
            return False
        return True

    async def _children(self, path: str, *, watch: bool) -> list[str]:
        request = protocol.GetChildren2Request(path=self._full(path), watch=watch)
        response = protocol.GetChildren2Response.deserialize(
            await self._connection.call(request, path)
        )
        return sorted(response.children)

    async def _watch_children(self, path: str) -> None:
        """Watch a znode's children, or its creation if it does not exist."""
        while True:
            try:
                await self._children(path, watch=True)
            except NoNode:
                if await self._exists(path):
                    continue  # created concurrently
            return

    async def _transact(self, ops: Sequence[Op]) -> list[OpResult]:
        if len(ops) == 1 and isinstance(ops[0], Create):
            return [await self._create(ops[0])]
        transaction = protocol.TransactionRequest()
        for op in ops:
            transaction.add(self._operation(op))
        paths = ", ".join(op.path for op in ops)
        zxid, payload = await self._connection.call_with_zxid(transaction, paths)
        response = protocol.TransactionResponse.deserialize(payload)
        results: list[OpResult] = []
        for index, (op, result) in enumerate(zip(ops, response.responses, strict=True)):
            if isinstance(result, ResponseError):
                if result.error_code not in ROLLED_BACK_CODES:
                    raise self._connection.error(result.error_code, op.path, op=index)
            elif isinstance(result, protocol.CreateResponse | protocol.Create2Response):
                # A multi returns only the path; take the zxid from the reply header.
                owner = self._record.session if isinstance(op, Create) and op.ephemeral else 0
                results.append(Written(self._own(result.path), Stat(zxid, zxid, 0, owner)))
            elif isinstance(result, protocol.SetDataResponse):
                results.append(Written(op.path, _stat(result.stat)))
            else:
                results.append(None)
        if len(results) < len(ops):
            raise ConnectionLost(f"ZooKeeper at {self._host} failed to change {paths}")
        return results

    async def _create(self, op: Create) -> OpResult:
        try:
            try:
                payload = await self._connection.call(self._operation(op), op.path, op=0)
            except NoNode:
                if not self._create_chroot or op.path.count("/") > 1:
                    raise
                await self._ensure_chroot()  # the chroot was deleted
                payload = await self._connection.call(self._operation(op), op.path, op=0)
        except NodeExists:
            if self._credentials is not None:
                await self._check_acl(op.path, self._credentials)
            raise
        response = protocol.Create2Response.deserialize(payload)
        return Written(self._own(response.path), _stat(response.stat))

    async def _check_acl(self, path: str, credentials: ZooKeeperCredentials) -> None:
        """Raise `AuthenticationFailed` if clients without ``credentials`` can modify the znode."""
        request = protocol.GetACLRequest(path=self._full(path))
        response = protocol.GetACLResponse.deserialize(await self._connection.call(request, path))
        if not credentials.guards(response.acl):
            raise AuthenticationFailed(
                f"{path} at ZooKeeper {self._host} was created without the cluster's credentials "
                "and others can modify it: use another path or cluster.name on every peer"
            )

    def _operation(self, op: Op) -> Any:
        full = self._full(op.path)
        match op:
            case Check():
                return protocol.CheckVersionRequest(path=full, version=op.version)
            case Create():
                request = protocol.Create2Request(path=full, data=op.data, acl=self._acl)
                request.set_flags(ephemeral=op.ephemeral, sequential=op.sequential)
                return request
            case Set():
                return protocol.SetDataRequest(path=full, data=op.data, version=op.version)
        return protocol.DeleteRequest(path=full, version=op.version)

    # Watches

    async def _await_events(self, after: int, wait: float) -> AwaitEventsReply:
        def due() -> bool:
            ended = self._connection.close_reason is not None
            return ended or bool(self._events and self._events[-1].number > after)

        await self._changes.until(due, wait)
        why = self._connection.close_reason
        if why is not None:
            raise ConnectionLost(f"the connection to ZooKeeper at {self._host}: {why}")
        while self._events and self._events[0].number <= after:
            self._events.popleft()
        return AwaitEventsReply(events=list(self._events))

    def _on_event(self, payload: bytes) -> None:
        event = protocol.WatchEvent.deserialize(payload)
        kinds = {
            CREATED: ("data", "children"),
            DELETED: ("data", "children"),
            CHANGED: ("data",),
            CHILDREN: ("children",),
        }.get(event.type, ())
        for kind in kinds:
            self._record.events += 1
            self._events.append(FiredWatch(self._record.events, self._own(event.path), kind))
        if len(self._events) > MAX_EVENTS:
            raise EOFError(f"more than {MAX_EVENTS} unconsumed watch events")
        self._changes.notify()


def _stat(stat: Any) -> Stat:
    return Stat(stat.created_zxid, stat.last_modified_zxid, stat.version, stat.ephemeral_owner)

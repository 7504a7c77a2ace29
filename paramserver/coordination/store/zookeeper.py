"""A link of a session store over one ZooKeeper connection: store messages as ZooKeeper's requests.

`paramserver.coordination.store.reconnect` keeps the session, alike for every back end: one attempt a
request, outcome unknown if its answer is lost, the lease on the clock of the last answer.

ZooKeeper forgets a connection's watches with it. They are not set again: every watch fires when a
connection was lost, and its waiter reads again, which the store's interface allows.
"""

from __future__ import annotations

import asyncio
import hashlib
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

from aiozk import protocol
from aiozk.exc import ResponseError

from paramserver.base.waiting import Notifier
from paramserver.coordination.store.interface import FiredWatch, OpResult, Stat, Written
from paramserver.coordination.store.messages import (
    AddWatch,
    AwaitEvents,
    AwaitEventsReply,
    CloseSession,
    Done,
    GetNode,
    GetNodeReply,
    KeepAlive,
    ListChildren,
    ListChildrenReply,
    OpenSession,
    OpRecord,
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
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")

ROLLED_BACK_CODES = (0, -2)
"""ZooKeeper's answer to the operations of a multi in which another one failed."""
MAX_EVENTS = 65536
MODIFY_PERMISSIONS = 0b11110
"""The permissions to write, create, delete and administer."""
DIGESTS = ("sha1", "sha256", "sha384", "sha512", "sha3_256", "sha3_384", "sha3_512")
"""The algorithms by which ZooKeeper may digest credentials: sha1 unless its servers are configured."""
CREATED, DELETED, CHANGED, CHILDREN = 1, 2, 3, 4


@dataclass(frozen=True, slots=True)
class Credentials:
    """The cluster's credentials at ZooKeeper: an authentication scheme with its secret, as digest."""

    scheme: str
    secret: bytes = field(repr=False)

    def guards(self, acl: Iterable[Any]) -> bool:
        """Return True if a node with this ACL can be changed with these credentials alone.

        ZooKeeper also enters the certificate of the peer that made the node, if it has one. A stranger
        may enter one too, but not the digest of our credentials beside it.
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
    """A `paramserver.coordination.store.link.Link` over one connection.

    Args:
        reader: the connection's bytes.
        writer: the connection's other direction.
        host: host:port, for messages.
        chroot: the path below which the cluster's tree lies, empty or beginning with a slash.
        record: what outlasts this connection.
        credentials: given anew to every connection; nodes are then the cluster's alone.
        make: True if the path is made in case it is missing.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        host: str,
        chroot: str,
        record: SessionRecord,
        credentials: Credentials | None,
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
            reader,
            writer,
            host,
            record,
            on_event=self._on_event,
            on_end=self._changes.notify,
        )

    def __repr__(self) -> str:
        return f"<ZooKeeperLink over {self._connection}>"

    # The link

    async def request(self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a message once and return the answer, within ``timeout`` seconds.

        Raises:
            Unreachable: it was not sent.
            RequestFailed: it was sent, and there is no answer.
            StoreError: ZooKeeper's answer.
            AuthenticationFailed: it does not take the credentials.
        """
        try:
            async with asyncio.timeout(timeout):
                return cast(A, await self._dispatch(message))
        except DECODE_ERRORS as error:
            self._connection.end(f"a damaged answer: {error}")
            raise ConnectionLost(
                f"ZooKeeper at {self._host} sent a damaged answer to {type(message).__name__}"
            ) from error
        except TimeoutError:
            raise DeadlineExceeded(
                f"no answer from ZooKeeper at {self._host} to {type(message).__name__} within "
                f"{timeout:g} s"
            ) from None

    async def close(self) -> None:
        """End the connection; the session outlives it."""
        await self._connection.close()

    async def _dispatch(self, message: object) -> object:
        match message:
            case OpenSession():
                return await self._open(message)
            case KeepAlive():
                # Not a ping: a server that is cut off from the others answers pings by itself.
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
        raise Unsupported(f"ZooKeeper has no answer to {type(message).__name__}")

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
            self._connection.end("it ended before the session was opened")
            raise ConnectionLost(
                f"ZooKeeper at {self._host} ended the connection before it opened a session"
            ) from error
        record.refused.clear()
        if not response.session_id:
            raise SessionExpired(f"ZooKeeper at {self._host} has forgotten the session")
        record.session, record.password = response.session_id, response.password
        self._connection.start()
        if self._credentials is not None:
            await self._authenticate(self._credentials)
        if not resuming and self._create_chroot:
            await self._ensure_chroot()
        return SessionOpened(
            session=response.session_id, attachment=0, timeout=response.timeout / 1000
        )

    async def _authenticate(self, credentials: Credentials) -> None:
        request = protocol.AuthRequest(type=0, scheme=credentials.scheme, auth=credentials.secret)
        try:
            await self._connection.call(request, "/")
        except ErrorCode as error:
            raise AuthenticationFailed(
                f"ZooKeeper at {self._host} does not take the credentials ({credentials.scheme}): "
                "see cluster.zookeeper.auth_file"
            ) from error

    async def _ensure_chroot(self) -> None:
        names = self._chroot.split("/")[1:]
        for depth in range(len(names)):
            path = "/" + "/".join(names[: depth + 1])
            try:
                # Asked first: without the right to write above it, the error would not say it exists.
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
                    f"{path} cannot be made at ZooKeeper {self._host}: create it there, or give "
                    "credentials that may (cluster.zookeeper.auth_file)"
                ) from error

    # Nodes

    def _full(self, path: str) -> str:
        return (self._chroot + path).rstrip("/") or "/"

    def _own(self, path: str) -> str:
        return path[len(self._chroot) :] or "/"

    async def _exists(self, path: str) -> bool:
        """Watch a node, there or not; return True if it is there."""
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
        """Watch the names below a node; if there is no node, watch for its creation."""
        while True:
            try:
                await self._children(path, watch=True)
            except NoNode:
                if await self._exists(path):
                    continue  # it was made in between
            return

    async def _transact(self, ops: Sequence[OpRecord]) -> list[OpResult]:
        if len(ops) == 1 and ops[0][0] == "create":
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
                # In a multi ZooKeeper tells the path only; the transaction's number is the reply's.
                owner = self._record.session if op.ephemeral else 0
                results.append(Written(self._own(result.path), Stat(zxid, zxid, 0, owner)))
            elif isinstance(result, protocol.SetDataResponse):
                results.append(Written(op.path, _stat(result.stat)))
            else:
                results.append(None)
        if len(results) < len(ops):
            raise ConnectionLost(f"ZooKeeper at {self._host} failed to change {paths}")
        return results

    async def _create(self, op: OpRecord) -> OpResult:
        try:
            try:
                payload = await self._connection.call(self._operation(op), op.path, op=0)
            except NoNode:
                if not self._create_chroot or op.path.count("/") > 1:
                    raise
                await self._ensure_chroot()  # somebody has deleted it
                payload = await self._connection.call(self._operation(op), op.path, op=0)
        except NodeExists:
            if self._credentials is not None:
                await self._check_acl(op.path, self._credentials)
            raise
        response = protocol.Create2Response.deserialize(payload)
        return Written(self._own(response.path), _stat(response.stat))

    async def _check_acl(self, path: str, credentials: Credentials) -> None:
        """Check that a node that was there before is the cluster's alone, as ours are.

        Raises:
            AuthenticationFailed: others may change it.
        """
        request = protocol.GetACLRequest(path=self._full(path))
        response = protocol.GetACLResponse.deserialize(await self._connection.call(request, path))
        if not credentials.guards(response.acl):
            raise AuthenticationFailed(
                f"{path} at ZooKeeper {self._host} was made without the cluster's credentials, and "
                "others can change it: give another path or cluster.name on every peer"
            )

    def _operation(self, op: OpRecord) -> Any:
        kind, path, data, version, ephemeral, sequential = op
        full = self._full(path)
        match kind:
            case "check":
                return protocol.CheckVersionRequest(path=full, version=version)
            case "create":
                request = protocol.Create2Request(path=full, data=data, acl=self._acl)
                request.set_flags(ephemeral=ephemeral, sequential=sequential)
                return request
            case "set":
                return protocol.SetDataRequest(path=full, data=data, version=version)
        return protocol.DeleteRequest(path=full, version=version)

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
            raise EOFError(f"more than {MAX_EVENTS} events were not taken")
        self._changes.notify()


def _stat(stat: Any) -> Stat:
    return Stat(stat.created_zxid, stat.last_modified_zxid, stat.version, stat.ephemeral_owner)

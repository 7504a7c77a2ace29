"""One connection to a ZooKeeper server: framing, matching replies by xid, and error codes.

aiozk 0.32.0 is used only to serialize records. Its own connection and session detect a closed
socket only at the session timeout, wait for the handshake without a timeout, retry non-idempotent
writes and do not report session expiry (`scripts/aiozk-faults` reproduces this).
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from aiozk import protocol
from aiozk.exc import ResponseError, response_error_xref

from paramserver.errors import (
    BadVersion,
    ConnectionLost,
    Forbidden,
    NodeExists,
    NoNode,
    NotEmpty,
    ParamserverError,
    SessionExpired,
    StoreError,
    Unreachable,
)

SIZE = struct.Struct("!i")
HEADER = struct.Struct("!iqi")  # xid, zxid, error
MAX_FRAME_BYTES = 16 << 20
"""Maximum size of a reply. ZooKeeper's own default limit is 1 MiB."""
CLOSE_TIMEOUT = 0.5

ERRORS: dict[int, type[StoreError]] = {
    -101: NoNode,
    -110: NodeExists,
    -103: BadVersion,
    -111: NotEmpty,
    -102: Forbidden,
    -114: Forbidden,
    -125: Forbidden,
    -112: SessionExpired,
}
UNKNOWN_CODES = set(range(-128, 0)) - response_error_xref.keys()
NEWER_ERRORS = {
    -122: "RequestTimeout",
    -123: "ReconfigDisabled",
    -124: "SessionClosedRequireSaslAuth",
    -127: "ThrottledOp",
}
"""The names that ZooKeeper has for error codes which aiozk lacks."""
for _code in UNKNOWN_CODES:
    # aiozk prints unknown error codes; defining a subclass registers the code.
    type(NEWER_ERRORS.get(_code, f"Error{-_code}"), (ResponseError,), {"error_code": _code})
DECODE_ERRORS = (struct.error, ValueError, KeyError, TypeError)
"""Exceptions that aiozk raises for a malformed record."""


@dataclass(slots=True)
class SessionRecord:
    """ZooKeeper session state that persists across connections.

    Attributes:
        session: The session ID, or 0 before the first connection.
        password: The password needed to resume the session.
        zxid: The highest transaction ID seen.
        events: Number of watch events received.
        refused: For each server that keeps closing the connection during the handshake, the event loop
            time at which it began to do so.
    """

    session: int = 0
    password: bytes = bytes(16)
    zxid: int = 0
    events: int = 0
    refused: dict[str, float] = field(default_factory=dict)


class ErrorCode(Exception):
    """ZooKeeper replied with an error code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


@dataclass(eq=False, repr=False)
class ZooKeeperConnection:
    """Sends requests to ``host`` (host:port) and matches replies to them by xid.

    ``on_event`` is called with each watch event's payload, and ``on_end`` once on disconnection.
    """

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    host: str
    record: SessionRecord
    _: KW_ONLY
    on_event: Callable[[bytes], None]
    on_end: Callable[[], None]

    def __post_init__(self) -> None:
        self.close_reason: str | None = None
        self._xid = 0
        self._pending: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self._reading: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<ZooKeeperConnection to {self.host}, {len(self._pending)} requests in flight>"

    # Requests

    async def call(self, request: Any, path: str, **detail: object) -> bytes:
        """Send a request to ZooKeeper, and return the payload of its reply.

        `call_with_zxid` describes the arguments and errors.
        """
        return (await self.call_with_zxid(request, path, **detail))[1]

    async def call_with_zxid(self, request: Any, path: str, **detail: object) -> tuple[int, bytes]:
        """Send a request and return the reply's zxid and payload.

        Raises:
            Unreachable: The connection was already closed.
            ConnectionLost: The connection closed before the reply arrived.
            StoreError: The reply is an error; ``detail`` is attached to it.
            ErrorCode: The credentials were rejected.
        """
        if self.close_reason is not None:
            raise Unreachable(f"the connection to ZooKeeper at {self.host}: {self.close_reason}")
        future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        xid = request.special_xid  # only authentication has one, and happens once per connection
        if xid is None:
            self._xid = self._xid % 0x7FFFFFFF + 1
            xid = self._xid
        self._pending[xid] = future
        self.write(request.serialize(xid))
        try:
            return await future
        except ErrorCode as error:
            if request.special_xid == protocol.AUTH_XID:
                raise
            raise self.error(error.code, path, **detail) from None

    def error(self, code: int, path: str, **detail: object) -> ParamserverError:
        """Map an error code to an exception. An unexpected code also closes the connection."""
        kind = ERRORS.get(code)
        if kind is None:
            name = response_error_xref[code].__name__ if code in response_error_xref else code
            self.end(f"error {name}")
            return ConnectionLost(f"ZooKeeper at {self.host} failed at {path}: error {name}")
        if kind is Forbidden:
            text = (
                f"ZooKeeper at {self.host} denied access to {path}: set the credentials that "
                "created it (cluster.zookeeper.auth_file)"
            )
            return kind(text, **detail)
        reason = "session expired" if kind is SessionExpired else kind.__name__
        return kind(f"{path}: {reason}", **detail)

    # Frames

    def write(self, payload: bytes) -> None:
        """Write one frame. If the connection is closed, the next `read` raises."""
        if not self.writer.is_closing():  # uvloop raises RuntimeError on a closed transport
            self.writer.write(SIZE.pack(len(payload)) + payload)

    async def read(self) -> bytes:
        """Return the next frame, or raise `EOFError` or `OSError` if the connection is closed."""
        (size,) = SIZE.unpack(await self.reader.readexactly(SIZE.size))
        if not 0 <= size <= MAX_FRAME_BYTES:
            raise EOFError(f"invalid frame size {size}")
        return await self.reader.readexactly(size)

    def start(self) -> None:
        """Start the background task that reads replies and watch events."""
        self._reading = asyncio.create_task(self._read_loop(), name=f"ZooKeeper at {self.host}")

    async def _read_loop(self) -> None:
        why = "connection closed"
        try:
            while True:
                self._on_frame(await self.read())
        except (OSError, EOFError, *DECODE_ERRORS) as error:
            why = f"connection closed: {error}"
        finally:
            self.end(why)

    def _on_frame(self, frame: bytes) -> None:
        xid, zxid, code = HEADER.unpack_from(frame)
        payload = frame[HEADER.size :]
        if zxid > 0:
            self.record.zxid = max(self.record.zxid, zxid)
        if xid == protocol.WATCH_XID:
            self.on_event(payload)
            return
        future = self._pending.pop(xid)
        if future.done():
            return
        if code:
            future.set_exception(ErrorCode(code))
        else:
            future.set_result((zxid, payload))

    # Closing

    def end(self, why: str) -> None:
        """Close the socket and fail all in-flight requests, giving ``why`` as the reason."""
        if self.close_reason is not None:
            return
        self.close_reason = why
        self.writer.close()
        error = ConnectionLost(f"the connection to ZooKeeper at {self.host}: {why}")
        for future in self._pending.values():
            if not future.done():
                future.set_exception(error)
                future.exception()  # mark as retrieved: the caller may have been canceled
        self._pending.clear()
        self.on_end()

    async def close(self) -> None:
        """Close the connection and wait up to half a second for the socket to close."""
        self.end("closed by the client")
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self.writer.wait_closed()
        except OSError, TimeoutError:
            self.writer.transport.abort()  # discard unsent bytes

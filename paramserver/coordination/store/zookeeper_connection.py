"""One connection to one ZooKeeper server: frames, requests by number, and its error codes.

aiozk 0.32.0 makes and reads the records; its connection and session are not used. They notice a
closed socket only when the session runs out, read a frozen server's greeting without a timeout,
retry writes blindly and report no expiry (`scripts/aiozk-faults` shows it).
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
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
"""The most bytes of one answer; ZooKeeper's own limit is 1 MiB unless it is told otherwise."""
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
for _code in UNKNOWN_CODES:
    # aiozk prints codes that it does not know; a class is what makes a code known to it.
    type(f"Error{-_code}", (ResponseError,), {"error_code": _code})
DECODE_ERRORS = (struct.error, ValueError, KeyError, TypeError)
"""What aiozk raises over bytes that are no record."""


@dataclass(slots=True)
class SessionRecord:
    """What outlasts the connections of one session: its password, and what it has seen.

    ``refused`` holds the servers that ended the connection when they were told of the session, with
    the loop's time of the first refusal in a row.
    """

    session: int = 0
    password: bytes = bytes(16)
    zxid: int = 0
    events: int = 0
    refused: dict[str, float] = field(default_factory=dict)


class ErrorCode(Exception):
    """ZooKeeper's answer is an error code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class ZooKeeperConnection:
    """Sends requests to ``host`` (host:port) and matches the answers.

    ``on_event`` is called with the record of each watch event, ``on_end`` once when the connection
    has ended.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        host: str,
        record: SessionRecord,
        *,
        on_event: Callable[[bytes], None],
        on_end: Callable[[], None],
    ) -> None:
        self.host = host
        self.close_reason: str | None = None
        self._reader = reader
        self._writer = writer
        self._record = record
        self._on_event = on_event
        self._on_end = on_end
        self._xid = 0
        self._pending: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self._special: dict[int, deque[asyncio.Future[tuple[int, bytes]]]] = {
            protocol.AUTH_XID: deque(),
        }
        self._reading: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<ZooKeeperConnection to {self.host}, {len(self._pending)} requests in flight>"

    # Requests

    async def call(self, request: Any, path: str, **detail: object) -> bytes:
        """Send a request and return the answer's record; see `call_with_zxid`."""
        return (await self.call_with_zxid(request, path, **detail))[1]

    async def call_with_zxid(self, request: Any, path: str, **detail: object) -> tuple[int, bytes]:
        """Send a request and return the answer's transaction number and record.

        Raises:
            Unreachable: the connection had ended.
            ConnectionLost: it ended before the answer came.
            StoreError: the answer is an error; ``detail`` goes into it.
            ErrorCode: the credentials are refused.
        """
        if self.close_reason is not None:
            raise Unreachable(f"the connection to ZooKeeper at {self.host}: {self.close_reason}")
        future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        if request.special_xid is not None:
            self._special[request.special_xid].append(future)
            payload = request.serialize(request.special_xid)
        else:
            self._xid = self._xid % 0x7FFFFFFF + 1
            self._pending[self._xid] = future
            payload = request.serialize(self._xid)
        self.write(payload)
        try:
            return await future
        except ErrorCode as error:
            if request.special_xid == protocol.AUTH_XID:
                raise
            raise self.error(error.code, path, **detail) from None

    def error(self, code: int, path: str, **detail: object) -> ParamserverError:
        """Return the error of a code; a code that says nothing of the request ends the connection."""
        kind = ERRORS.get(code)
        if kind is None:
            self.end(f"error {code}")
            return ConnectionLost(f"ZooKeeper at {self.host} failed at {path}: error {code}")
        if kind is Forbidden:
            text = (
                f"ZooKeeper at {self.host} does not let us touch {path}: give the credentials that "
                "made it (cluster.zookeeper.auth_file)"
            )
            return kind(text, **detail)
        reason = "the session is over" if kind is SessionExpired else kind.__name__
        return kind(f"{path}: {reason}", **detail)

    # Frames

    def write(self, payload: bytes) -> None:
        """Write one frame; if the connection has ended, the next `read` says so."""
        if not self._writer.is_closing():  # uvloop raises RuntimeError at a closed one
            self._writer.write(SIZE.pack(len(payload)) + payload)

    async def read(self) -> bytes:
        """Return the next frame.

        Raises:
            EOFError, OSError: the connection has ended.
        """
        (size,) = SIZE.unpack(await self._reader.readexactly(SIZE.size))
        if not 0 <= size <= MAX_FRAME_BYTES:
            raise EOFError(f"a frame of {size} bytes")
        return await self._reader.readexactly(size)

    def start(self) -> None:
        """Take answers and events from now on."""
        self._reading = asyncio.create_task(self._read_loop(), name=f"ZooKeeper at {self.host}")

    async def _read_loop(self) -> None:
        why = "it ended"
        try:
            while True:
                self._on_frame(await self.read())
        except (OSError, EOFError, *DECODE_ERRORS) as error:
            why = f"it ended: {error}"
        finally:
            self.end(why)

    def _on_frame(self, frame: bytes) -> None:
        xid, zxid, code = HEADER.unpack_from(frame)
        payload = frame[HEADER.size :]
        if zxid > 0:
            self._record.zxid = max(self._record.zxid, zxid)
        if xid == protocol.WATCH_XID:
            self._on_event(payload)
            return
        waiting = self._special.get(xid)
        future = waiting.popleft() if waiting else self._pending.pop(xid)
        if future.done():
            return
        if code:
            future.set_exception(ErrorCode(code))
        else:
            future.set_result((zxid, payload))

    # The end

    def end(self, why: str) -> None:
        """End the connection: fail every request in flight."""
        if self.close_reason is not None:
            return
        self.close_reason = why
        self._writer.close()
        error = ConnectionLost(f"the connection to ZooKeeper at {self.host}: {why}")
        special = [future for waiting in self._special.values() for future in waiting]
        for future in (*self._pending.values(), *special):
            if not future.done():
                future.set_exception(error)
                future.exception()  # its requester may have gone
        self._pending.clear()
        self._on_end()

    async def close(self) -> None:
        """End the connection, within half a second."""
        self.end("it was closed here")
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self._writer.wait_closed()
        except (OSError, TimeoutError):
            self._writer.transport.abort()  # bytes that the server does not take are dropped

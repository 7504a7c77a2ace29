"""TCP proxies that inject resets, refusals, stalls, and lost or truncated ZooKeeper replies."""

from __future__ import annotations

import asyncio
import math
import socket
import struct
from collections.abc import Coroutine
from typing import Any

HEAD = struct.Struct("!ii")  # xid, operation
CONNECT = struct.Struct("!iqiqi16s")  # protocol, zxid, timeout, session, password with its size
CONNECTED = struct.Struct("!iiqi16s")  # protocol, timeout, session, password with its size
CLOSE_SESSION = -11
LINGER = 0.2
"""Seconds that a connection stays open so that the last bytes arrive."""
WRITES = (1, 2, 5, 14, 15)
"""ZooKeeper's opcodes for create, delete, setData, multi and create2."""


class Proxy:
    """Listens on ``host`` and ``port`` (0: any free port) and forwards to ``target`` (host:port).

    Attributes:
        refuses: If True, new connections are reset.
        rate: Maximum bytes per second, per connection and direction.
    """

    def __init__(self, target: str, port: int = 0, *, host: str = "127.0.0.1") -> None:
        name, _, upstream = target.rpartition(":")
        self._target = name, int(upstream)
        self._host = host
        self._port = port
        self.refuses = False
        self.rate = math.inf
        self._unfrozen = asyncio.Event()
        self._unfrozen.set()
        self._server: asyncio.Server | None = None
        self._handlers: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._clients: set[asyncio.StreamWriter] = set()
        self._lost: set[asyncio.StreamWriter] = set()

    async def start(self) -> str:
        """Listen; return the address."""
        self._server = await asyncio.start_server(self._accept, self._host, self._port)
        return f"{self._host}:{self._server.sockets[0].getsockname()[1]}"

    async def close(self) -> None:
        """Stop listening and close every connection."""
        if self._server is not None:
            self._server.close()
        self.cut(refuse=True)
        for task in tuple(self._handlers):
            task.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)
        if self._server is not None:
            await self._server.wait_closed()

    @property
    def frozen(self) -> bool:
        """True while nothing is forwarded; connections stay open."""
        return not self._unfrozen.is_set()

    @frozen.setter
    def frozen(self, value: bool) -> None:
        if value:
            self._unfrozen.clear()
        else:
            self._unfrozen.set()

    def cut(self, *, refuse: bool, reset: bool = False) -> None:
        """Close every connection, with RST if ``reset``; refuse new ones if ``refuse``."""
        self.refuses = refuse
        for writer in tuple(self._writers):
            if reset:
                _reset(writer)
            writer.transport.abort()

    def half_close(self) -> None:
        """Send EOF to every client, and keep forwarding its data."""
        for writer in tuple(self._clients):
            if writer.can_write_eof() and not writer.is_closing():
                writer.write_eof()

    def lose(self, *, to_clients: bool) -> None:
        """Drop one direction of all existing connections, including EOF; new ones are unaffected.

        This mimics a firewall that has lost its connection state.
        """
        self._lost |= self._clients if to_clients else self._writers - self._clients

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        self._writers.add(writer)
        self._clients.add(writer)
        upstream: asyncio.StreamWriter | None = None
        try:
            if self.refuses:
                return
            upstream_reader, upstream = await asyncio.open_connection(*self._target)
            self._writers.add(upstream)
            forwarders = [
                asyncio.ensure_future(forwarder)
                for forwarder in self._forwarders(reader, upstream, upstream_reader, writer)
            ]
            try:
                await asyncio.wait(forwarders, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for forwarder in forwarders:
                    forwarder.cancel()
                await asyncio.gather(*forwarders, return_exceptions=True)
            if self._lost & {writer, upstream}:
                for notified in {writer, upstream} - self._lost:
                    notified.transport.abort()
                await asyncio.Event().wait()
        except OSError, asyncio.CancelledError:
            return  # `close` cancels
        finally:
            for end in (writer, upstream):
                if end is not None:
                    end.transport.abort()
                    self._writers.discard(end)
                    self._lost.discard(end)
            self._clients.discard(writer)
            self._handlers.discard(task)

    def _forwarders(
        self,
        reader: asyncio.StreamReader,
        upstream: asyncio.StreamWriter,
        upstream_reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        """Return the coroutines that forward the client's bytes and the server's."""
        return self._forward(reader, upstream), self._forward(upstream_reader, writer)

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while chunk := await source.read(65536):
            await self._unfrozen.wait()
            if sink not in self._lost:
                sink.write(chunk)
                await sink.drain()
            if self.rate < math.inf:
                await asyncio.sleep(len(chunk) / self.rate)


class FaultProxy(Proxy):
    """A protocol-aware proxy between one ZooKeeper client and one server.

    Attributes:
        loses: Path fragments. For each, the reply to the next matching write is dropped and its
            connection is reset.
        resets: Number of connections to reset right after their handshake.
        truncates: If True, the next reply is truncated and its connection is closed.
    """

    def __init__(self, target: str) -> None:
        super().__init__(target)
        self.loses: list[str] = []
        self.resets = 0
        self.truncates = False
        self._session: tuple[int, bytes] | None = None

    async def expire(self) -> bool:
        """Expire the client's session and refuse its connections; return True on success."""
        if self._session is None:
            return False
        self.cut(refuse=True)
        session, password = self._session
        hello = CONNECT.pack(0, 0, 10_000, session, len(password), password)
        try:
            async with asyncio.timeout(2.0):
                reader, writer = await asyncio.open_connection(*self._target)
                try:
                    for frame in (hello, HEAD.pack(1, CLOSE_SESSION)):
                        writer.write(struct.pack("!i", len(frame)) + frame)
                        size = struct.unpack("!i", await reader.readexactly(4))[0]
                        await reader.readexactly(size)
                finally:
                    writer.transport.abort()
        except OSError, EOFError, TimeoutError:
            return False
        return True

    def _forwarders(
        self,
        reader: asyncio.StreamReader,
        upstream: asyncio.StreamWriter,
        upstream_reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        is_admin_command: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        lost: set[int] = set()
        return self._forward_requests(
            reader, upstream, is_admin_command, lost
        ), self._forward_replies(upstream_reader, writer, is_admin_command, lost)

    async def _forward_requests(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        is_admin_command: asyncio.Future[bool],
        lost: set[int],
    ) -> None:
        head = await source.readexactly(4)
        is_admin_command.set_result(head.isalpha())
        if (
            is_admin_command.result()
        ):  # one of ZooKeeper's four-letter words, whose reply is plain text
            sink.write(head)
            return await self._forward(source, sink)
        sink.write(await self._read_frame(source, head))
        while True:
            frame = await self._read_frame(source, await source.readexactly(4))
            if self.resets:
                self.resets -= 1
                return None
            xid, operation = HEAD.unpack_from(frame, 4)
            for part in self.loses if operation in WRITES else ():
                if part.encode() in frame:
                    self.loses.remove(part)
                    lost.add(xid)
                    break
            sink.write(frame)
            await sink.drain()

    async def _forward_replies(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        is_admin_command: asyncio.Future[bool],
        lost: set[int],
    ) -> None:
        if await is_admin_command:
            return await self._forward(source, sink)
        frame = await self._read_frame(source, await source.readexactly(4))
        _, _, session, _, password = CONNECTED.unpack_from(frame, 4)
        self._session = (session, password) if session else None
        while True:
            sink.write(frame)
            await sink.drain()
            frame = await self._read_frame(source, await source.readexactly(4))
            if struct.unpack_from("!i", frame, 4)[0] in lost:
                _reset(sink)
                return None
            if self.truncates:
                self.truncates = False
                sink.write(frame[: -(len(frame) // 3)])
                await sink.drain()
                sink.write_eof()
                await asyncio.sleep(LINGER)
                return None

    async def _read_frame(self, source: asyncio.StreamReader, head: bytes) -> bytes:
        """Read the frame whose length prefix is ``head``; block while the proxy is frozen."""
        frame = head + await source.readexactly(*struct.unpack("!i", head))
        await self._unfrozen.wait()
        return frame


def _reset(writer: asyncio.StreamWriter) -> None:
    """Make a connection close with RST instead of FIN."""
    raw = writer.get_extra_info("socket")
    if raw is not None and raw.fileno() >= 0:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

"""A man in the middle without credentials, who records and tampers with TLS records."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Literal, get_args

from tests.harness.faults.proxy import Proxy

Attack = Literal["alter", "replay", "reflect", "drop", "reorder"]
ATTACKS: tuple[Attack, ...] = get_args(Attack)
LARGE = 8000
"""A record of this many bytes is part of a body; no handshake has one."""


class Interceptor(Proxy):
    """A proxy that records everything, and can attack the next large record of one direction.

    Attributes:
        streams: For each connection, what the client sent and what the server sent.
        attack: The attack, and whether it hits a record from the client. None once it is done.
        stalls: If True, the servers' next bytes are never forwarded, nor any more read.
        stalled: Set when that has happened.
    """

    def __init__(self, target: str, port: int = 0, *, host: str = "127.0.0.1") -> None:
        super().__init__(target, port, host=host)
        self.streams: list[tuple[bytearray, bytearray]] = []
        self.attack: tuple[Attack, bool] | None = None
        self.stalls = False
        self.stalled = asyncio.Event()

    def saw(self, text: bytes) -> bool:
        """Return True if ``text`` passed in plaintext, in either direction."""
        return any(text in stream for pair in self.streams for stream in pair)

    def _forwarders(
        self,
        reader: asyncio.StreamReader,
        upstream: asyncio.StreamWriter,
        upstream_reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        up = bytearray()
        down = bytearray()
        self.streams.append((up, down))
        return (
            self._intercept(reader, upstream, writer, up, from_client=True),
            self._intercept(upstream_reader, writer, upstream, down, from_client=False),
        )

    async def _intercept(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        back: asyncio.StreamWriter,
        stream: bytearray,
        *,
        from_client: bool,
    ) -> None:
        async def read() -> bytes:
            """Read one record, or whatever has arrived if this is not TLS."""
            data = await source.readexactly(1)
            if (stream or data)[0] == 22:
                data += await source.readexactly(4)
                data += await source.readexactly(int.from_bytes(data[3:]))
            else:
                data += await source.read(1 << 16)
            stream.extend(data)
            return data

        while True:
            record = await read()
            if self.attack is not None and self.attack[1] == from_client and len(record) > LARGE:
                attack = self.attack[0]
                self.attack = None
                match attack:
                    case "alter":
                        record = record[:100] + bytes([record[100] ^ 1]) + record[101:]
                    case "replay":
                        record *= 2
                    case "reflect":
                        back.write(record)
                        while await source.read(1 << 16):  # until the sender gives up
                            pass
                        return
                    case "drop":
                        record = b""
                    case "reorder":
                        record = await read() + record
            if self.stalls and not from_client:
                self.stalled.set()
                await asyncio.Event().wait()
            sink.write(record)
            await sink.drain()

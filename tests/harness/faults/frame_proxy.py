"""A proxy that corrupts the frames to or from a peer."""

from __future__ import annotations

import asyncio
from typing import Literal, NamedTuple

from paramserver.rpc.wire.frames import HEADER_SIZE, Flags, Limits, parse_header
from tests.harness.faults.proxy import Proxy

Part = Literal["header", "meta", "body"]


class BitFlip(NamedTuple):
    """A bit to flip in the next request or reply whose ``part`` is not empty."""

    part: Part
    bit: int
    reply: bool = False


class FrameProxy(Proxy):
    """A proxy for one peer that applies each of ``bit_flips`` once, in order; ``done`` counts them."""

    def __init__(self, target: str, port: int = 0, *, host: str = "127.0.0.1") -> None:
        super().__init__(target, port, host=host)
        self.bit_flips: list[BitFlip] = []
        self.done = 0

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while True:
            head = await source.readexactly(HEADER_SIZE)
            header = parse_header(head, Limits())
            parts = {
                "header": bytearray(head),
                "meta": bytearray(await source.readexactly(header.meta)),
                "body": bytearray(await source.readexactly(header.body)),
            }
            if header.request and self.bit_flips:
                self._flip_bit(parts, reply=bool(header.flags & Flags.REPLY))
            await self._unfrozen.wait()
            if sink not in self._lost:
                sink.writelines(parts.values())
                await sink.drain()

    def _flip_bit(self, parts: dict[str, bytearray], *, reply: bool) -> None:
        part, bit, of_reply = self.bit_flips[0]
        if of_reply == reply and parts[part]:
            place, bit = divmod(bit % (8 * len(parts[part])), 8)
            parts[part][place] ^= 1 << bit
            self.bit_flips.pop(0)
            self.done += 1

"""Writes frames onto a transport, and knows which memory the transport still needs.

A transport may read the memory that it was given after its ``write`` has returned: uvloop, and asyncio
from 3.12 on, keep references to bytes that the operating system did not take at once. The memory of a
frame is free once the operating system has taken the frame's last byte, or the connection is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
from collections import deque
from collections.abc import Callable, Sequence

from paramserver.transport.requests import Buffer, flat
from paramserver.transport.tcp.shared_memory import ShmWriter
from paramserver.wire.frames import Flags, FrameMac, Limits, check_size, compute_checksum, serialize
from paramserver.wire.registry import encode

log = logging.getLogger(__name__)

SMALL = 64 * 1024
"""Bodies up to here are copied behind their header and leave with one system call."""

_CHECKED_BODY = int(Flags.CHECKED_BODY)
_SHARED_BODY = int(Flags.SHARED_BODY)


class Sender:
    """Writes frames onto ``transport``; bodies carry a checksum if ``checksum`` is True.

    Large bodies go to the ``outbox`` if there is one. Frames carry a ``seal`` once there is one.
    """

    def __init__(self, transport: asyncio.Transport, checksum: bool) -> None:
        self._transport = transport
        self._checksum = checksum
        self.outbox: ShmWriter | None = None
        self.seal: FrameMac | None = None
        self._unsent: deque[tuple[int, Callable[[], None]]] = deque()
        self._written = 0
        self._taken_before = 0
        # With a low and a high mark of zero the transport tells each time that its buffer is empty.
        transport.set_write_buffer_limits(high=0)

    def __repr__(self) -> str:
        return f"<Sender of {self.waiting} bytes, {len(self._unsent)} bodies unsent>"

    @property
    def waiting(self) -> int:
        """The bytes that the operating system has not taken yet."""
        return self._transport.get_write_buffer_size()

    @property
    def taken(self) -> int:
        """The bytes that the operating system has taken so far."""
        return self._written - self.waiting

    def write(
        self,
        message: object,
        flags: int,
        number: int,
        attempt: int,
        body: Sequence[Buffer],
        limits: Limits,
        on_sent: Callable[[], None] | None,
    ) -> None:
        """Write one frame. ``on_sent`` is called once the body's memory is free, also if this raises.

        Raises:
            TooLarge: it is beyond the limits; nothing was written.
        """
        pieces: list[memoryview] = []
        length = 0
        try:
            kind, meta = encode(message)
            for piece in body:
                pieces.append(flat(piece))
                length += len(pieces[-1])
            size = len(meta)
            if size > limits.meta or length > limits.body:
                check_size(size, length, limits)
            if length > SMALL and self.outbox is not None:
                place = self.outbox.put(pieces, length)
                if place is not None:
                    flags |= _SHARED_BODY
                    pieces, length = [memoryview(place)], len(place)
            covered = pieces if self._checksum and length else []
            if covered:
                flags |= _CHECKED_BODY
            if self.seal is None:
                checksum = compute_checksum(meta, covered)
                header = serialize(kind, flags, number, attempt, size, length, checksum)
            else:
                header = self.seal.serialize(kind, flags, number, attempt, meta, length, covered)
            if length <= SMALL:
                begin = b"".join((header, meta, *pieces))
                pieces = []
            else:
                begin = header + meta
                if on_sent is not None:
                    self._unsent.append((self._written + len(begin) + length, on_sent))
                    on_sent = None
        finally:
            if on_sent is not None:
                on_sent()
        try:
            self._put(begin)
            for piece in pieces:
                self._put(piece)
        except BaseException:
            self.cut()  # the rest of a frame that was only partly written never comes
            raise
        if pieces:
            self.settle()

    def _put(self, data: bytes | memoryview) -> None:
        self._written += len(data)
        self._transport.write(data)

    def is_taken(self) -> bool:
        """Return False if bytes wait, and none was taken since the last call of this."""
        taken, before = self.taken, self._taken_before
        self._taken_before = taken
        return taken != before or not self.waiting

    async def flush(self, seconds: float) -> None:
        """Wait until every byte written so far has left, for ``seconds`` at most."""
        empty = asyncio.Event()
        self._unsent.append((self._written, empty.set))
        self.settle()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await empty.wait()

    def settle(self) -> None:
        """Free the memory of the frames that have left."""
        if self._unsent:
            self._free(self.taken)

    def let_go(self) -> None:
        """Free all memory: the transport is gone."""
        self._free(math.inf)

    def _free(self, taken: float) -> None:
        while self._unsent and self._unsent[0][0] <= taken:
            on_sent = self._unsent.popleft()[1]
            try:
                on_sent()
            except Exception:
                log.exception("while freeing the memory of a body that was sent")

    def cut(self) -> None:
        """End the connection so that no further byte leaves.

        To abort the transport is not enough: uvloop may write once more before it closes.
        """
        raw = self._transport.get_extra_info("socket")
        if raw is not None and raw.fileno() != -1:
            with contextlib.suppress(OSError), raw.dup() as reference:
                reference.shutdown(socket.SHUT_RDWR)
        self._transport.abort()

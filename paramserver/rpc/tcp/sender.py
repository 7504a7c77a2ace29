"""Writes frames to a transport without copying, and tracks when their buffers can be reused.

A transport may read a buffer after ``write`` has returned: uvloop and asyncio keep references to bytes
that the kernel did not accept at once. A frame's buffers are released when the kernel has accepted
its last byte, or the connection is lost.

So the transport owns a body from `Sender.write` until it calls ``on_sent``, which it does exactly
once, even after an error. Until then, nobody may modify or reuse the body's memory. Otherwise the
remote end could receive a mixture of old and new bytes, and would not notice on a connection without
body checksums.

For example, a worker pushes a gradient of 16 MiB, of which the kernel accepts 4 MiB at once. The worker
must not compute its next gradient in that array until the other 12 MiB have been sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
from collections import deque
from collections.abc import Callable, Sequence

from paramserver.operating_system import unacknowledged_bytes
from paramserver.rpc.network import Traffic
from paramserver.rpc.requests import Buffer, byte_view
from paramserver.rpc.send_budget import SendQuota
from paramserver.rpc.tcp.arena import ARENA
from paramserver.rpc.tcp.shared_memory import ShmWriter
from paramserver.rpc.tcp.tls.session import TlsSession
from paramserver.rpc.wire.frames import (
    HEADER_SIZE,
    Flags,
    Limits,
    check_size,
    compute_checksum,
    serialize,
)
from paramserver.rpc.wire.messages import OfferMemory
from paramserver.rpc.wire.registry import encode

log = logging.getLogger(__name__)

MAX_INLINE_BODY = 64 * 1024
"""Bodies up to this many bytes are copied after their header and sent in one system call."""

_CHECKED_BODY = int(Flags.CHECKED_BODY)
_SHARED_BODY = int(Flags.SHARED_BODY)


class Sender:
    """Writes frames to ``transport``, with checksums of their bodies if ``checksum`` is True.

    Every frame is counted in ``traffic``.

    Attributes:
        shm_writer: Once set, large bodies go through this shared memory.
        quota: Once set, it is charged for the frames that the kernel does not accept at once.
        checksum: Whether bodies get a checksum.
        output: What frames are written to: the transport, or a TLS session over it.
    """

    def __init__(self, transport: asyncio.Transport, checksum: bool, traffic: Traffic) -> None:
        self._traffic = traffic
        self._transport = transport
        self.checksum = checksum
        self.quota: SendQuota | None = None
        self.shm_writer: ShmWriter | None = None
        self.output: asyncio.Transport | TlsSession = transport
        self._unsent: deque[tuple[int, Callable[[], None]]] = deque()
        self._written = 0
        self._sent_before = 0
        # With zero watermarks, the transport calls resume_writing() whenever its buffer drains.
        transport.set_write_buffer_limits(high=0)

    def __repr__(self) -> str:
        return f"<Sender of {self.buffered} bytes, {len(self._unsent)} bodies unsent>"

    @property
    def buffered(self) -> int:
        """Number of bytes written that the kernel has not accepted yet."""
        return self.output.get_write_buffer_size()

    @property
    def sent(self) -> int:
        """Total number of bytes that the kernel has accepted."""
        return self._written - self.buffered

    @property
    def delivered(self) -> int:
        """About how many bytes the remote end has received. Unlike `sent`, it grows in small steps."""
        return self.sent - unacknowledged_bytes(self._transport.get_extra_info("socket"))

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
        """Write one frame; call ``on_sent`` once ``body`` is no longer needed, even on error.

        Raises:
            TooLarge: The frame exceeds ``limits``; nothing was written.
        """
        pieces: list[memoryview] = []
        length = 0
        try:
            kind, meta = encode(message)
            for piece in body:
                pieces.append(byte_view(piece))
                length += len(pieces[-1])
            size = len(meta)
            if size > limits.meta or length > limits.body:
                check_size(size, length, limits)
            self._traffic.add(size + length)
            writer = self.shm_writer
            if length > MAX_INLINE_BODY and writer is not None:
                can_read = len(pieces) == 1 or getattr(message, "accepts_pieces", True)
                offsets = ARENA.offsets(pieces) if can_read else []
                if offsets and writer.has_arena is None:
                    writer.has_arena = False
                    self.write(OfferMemory(ARENA.descriptor, arena=True), 0, 0, 0, (), limits, None)
                ref = writer.share(pieces, offsets) or writer.put(pieces, length)
                if ref is not None:
                    flags |= _SHARED_BODY
                    pieces = [memoryview(ref)]
                    length = len(ref)
            covered = pieces if self.checksum and length else []
            if covered:
                flags |= _CHECKED_BODY
            checksum = compute_checksum(meta, covered)
            header = serialize(kind, flags, number, attempt, size, length, checksum)
            head = header + meta
            if length > MAX_INLINE_BODY:
                if on_sent is not None:
                    self._unsent.append((self._written + len(head) + length, on_sent))
                    on_sent = None
            elif length and isinstance(self.output, TlsSession):
                pieces = [memoryview(b"".join(pieces))]
            else:
                head = b"".join((head, *pieces))
                pieces = []
        finally:
            if on_sent is not None:
                on_sent()
        try:
            self._written += HEADER_SIZE + size + length
            if isinstance(self.output, TlsSession):
                self.output.writelines([head, *pieces])
            else:
                self.output.write(head)
                for piece in pieces:
                    self.output.write(piece)
        except BaseException:
            self.abort()  # a partly written frame would corrupt the stream
            raise
        if self.quota is not None and self.buffered:
            self._unsent.append((self._written, self.quota.charge([head, *pieces])))
        if length > MAX_INLINE_BODY:
            self.release_sent()

    def made_progress(self) -> bool:
        """Return False if bytes are buffered and none was sent since the last call."""
        sent = self.sent
        before = self._sent_before
        self._sent_before = sent
        return sent != before or not self.buffered

    async def flush(self, seconds: float) -> None:
        """Wait at most ``seconds`` until all bytes written so far have been sent."""
        empty = asyncio.Event()
        self._unsent.append((self._written, empty.set))
        self.release_sent()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await empty.wait()

    def release_sent(self) -> None:
        """Release the buffers of all frames that have been sent."""
        if self._unsent:
            self._free(self.sent)

    def release_all(self) -> None:
        """Release all buffers because the transport is closed."""
        self._discard_plaintext()
        self._free(math.inf)

    def _discard_plaintext(self) -> None:
        if isinstance(self.output, TlsSession):
            self.output.discard()

    def _free(self, sent: float) -> None:
        while self._unsent and self._unsent[0][0] <= sent:
            on_sent = self._unsent.popleft()[1]
            try:
                on_sent()
            except Exception:
                log.exception("error while releasing the buffer of a sent body")

    def abort(self) -> None:
        """Abort the connection so that no further byte is sent.

        Aborting the transport is not enough: uvloop may write once more before it closes.
        """
        self._discard_plaintext()
        raw = self._transport.get_extra_info("socket")
        if raw is not None and raw.fileno() != -1:
            with contextlib.suppress(OSError), raw.dup() as reference:
                reference.shutdown(socket.SHUT_RDWR)
        self._transport.abort()

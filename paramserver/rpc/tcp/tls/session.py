"""TLS over one connection, with exact backpressure and without copying whole bodies.

The TLS transports of asyncio and uvloop encrypt everything at once, and report an empty write buffer
however much is unsent. Flow control and liveness checks depend on that number. A session therefore runs
`ssl.SSLObject` over the raw transport. It keeps references to the plaintext and encrypts the next chunk
only when the kernel has accepted the previous chunk, and it decrypts on demand, directly into the
receiver's buffers.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections import deque
from collections.abc import Callable, Iterable

from paramserver.rpc.wire.receiver import HANDSHAKE_SCRATCH_SIZE

CHUNK_SIZE = 240 << 10
"""The bytes that are encrypted at once. They make 15 TLS records, which fit in 256 KiB."""
READ_SIZE = 512 << 10
"""The maximum bytes that are read from the socket at once.

Each read costs a turn of the event loop, and on a busy core it also interrupts the computation.
"""
SMALL_BUFFER_SIZE = 48 << 10
"""Replaces `CHUNK_SIZE` and `READ_SIZE` after `TlsSession.use_small_buffers`."""
MAX_BURST = 4 << 20
"""The bytes that a session encrypts before it yields to the event loop."""
MAX_RECORD_SIZE = (16 << 10) + 2048 + 5
"""The most bytes of a TLS record on the network; RFC 5246, section 6.2.3."""

_FIRST_RECORD_TYPES = (21, 22)  # alert and handshake; RFC 8446, section 5.1


class _ReadBuffer(threading.local):
    """The buffer into which all TLS sessions of a thread read from their sockets.

    They can share it, because each session copies the bytes out immediately.
    """

    def __init__(self) -> None:
        self.view = memoryview(bytearray(READ_SIZE))


_read_buffer = _ReadBuffer()


class TlsSession:
    """One end of a TLS connection. It has the write methods of an asyncio transport.

    A server creates its session before it calls `start`, to find out whether the client speaks TLS.

    Args:
        transport: The raw transport, with a high-water mark of zero.
        on_writable: Called when writing can continue after a burst; it must call `flush`.

    Attributes:
        remote_speaks_tls: Whether the first byte received begins a TLS record; None before it.
        established: True once the TLS handshake is complete.
        authenticated: The owner sets this to True once the remote end has authenticated. Until then,
            reads are small, and stop after each record.
        incomplete: True if a record has been partially received.
        undecrypted: An upper bound on the bytes that have been received, but not decrypted.
    """

    def __init__(self, transport: asyncio.Transport, on_writable: Callable[[], None]) -> None:
        self._transport = transport
        self._on_writable = on_writable
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl: ssl.SSLObject | None = None
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        self._last_chunk = 0
        self._chunk_size = CHUNK_SIZE
        self._read_size = READ_SIZE
        self._burst = 0
        self._resuming: asyncio.Handle | None = None
        self._closing = self._discarding = False
        self.remote_speaks_tls: bool | None = None
        self.established = self.authenticated = self.incomplete = False
        self.undecrypted = 0

    def use_small_buffers(self) -> None:
        """Read and encrypt less at a time, because OpenSSL's buffers keep their largest size."""
        self._chunk_size = SMALL_BUFFER_SIZE
        self._read_size = SMALL_BUFFER_SIZE

    # The handshake

    @property
    def started(self) -> bool:
        """True if `start` has been called."""
        return self._ssl is not None

    @property
    def remote_certificate(self) -> bytes:
        """The verified certificate of the remote end, in DER."""
        assert self._ssl is not None
        return self._ssl.getpeercert(binary_form=True) or b""

    def start(self, context: ssl.SSLContext) -> None:
        """Begin TLS as the client or the server, depending on ``context``. Call `do_handshake` next."""
        server_side = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side)

    def do_handshake(self) -> None:
        """Advance the handshake with the bytes received so far.

        Raises:
            ssl.SSLError: The handshake failed; the remote end has been sent an alert.
        """
        assert self._ssl is not None
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._send_records()
        except ssl.SSLError:
            self._send_records()
            raise
        else:
            # A client's last message leaves with its first frame. A second write could fail, and
            # so hide the alert with which the server has rejected the certificate.
            self.established = True

    def detach(self) -> bytes:
        """Stop using TLS, and return any plaintext that arrived after the last TLS record."""
        while self._queue:
            self._encrypt_chunk()
        return self._incoming.read()

    # Reading

    def get_buffer(self) -> memoryview:
        """Return the buffer into which the socket's next bytes are to be read.

        The buffer shrinks by the number of received bytes that are not decrypted yet. Under
        backpressure, the event loop may read once for each frame that is consumed, so these bytes
        would otherwise pile up.
        """
        size = self._read_size if self.authenticated else HANDSHAKE_SCRATCH_SIZE
        return _read_buffer.view[: max(size - self._incoming.pending, 1)]

    def buffer_updated(self, count: int) -> None:
        """Record that ``count`` bytes were written to the buffer from `get_buffer`."""
        view = _read_buffer.view
        if self.remote_speaks_tls is None and count:
            self.remote_speaks_tls = view[0] in _FIRST_RECORD_TYPES
        self._incoming.write(view[:count])
        self.undecrypted += count

    def read_into(self, view: memoryview) -> int:
        """Decrypt received bytes into ``view``; return their number, or 0 if there are none.

        Raises:
            ssl.SSLError: A record was altered, or the remote end sent an alert.
            EOFError: The remote end closed the session.
        """
        tls = self._ssl
        incoming = self._incoming
        size = len(view)
        filled = 0
        assert tls is not None
        try:
            while filled < size and (incoming.pending or tls.pending()):
                count: int = tls.read(size - filled, view[filled:])  # type: ignore[assignment]
                if not count:
                    if filled:
                        break
                    raise EOFError
                filled += count
                self.incomplete = False
                if not self.authenticated:
                    break
        except ssl.SSLWantReadError:
            self.incomplete = True
        except ssl.SSLError:
            self._send_records()
            self.discard()
            raise
        # The difference alone would grow by the overhead of every record.
        partial = MAX_RECORD_SIZE if self.incomplete else tls.pending()
        self.undecrypted = min(self.undecrypted - filled, incoming.pending + partial)
        return filled

    # Writing

    def writelines(self, pieces: Iterable[bytes | memoryview]) -> None:
        """Send ``pieces``, which must not change while `get_write_buffer_size` includes them.

        Each piece starts a record, so a frame's header can be decrypted before its body has arrived.

        Before the session is established, the only data that is ever written is the reason for
        closing the connection. It is sent in plaintext if the TLS handshake has not begun, and is
        dropped otherwise.
        """
        if self._ssl is None:
            self._transport.writelines(pieces)
        elif self.established and not self._discarding:
            for piece in filter(len, pieces):
                self._queue.append(memoryview(piece))
                self._queued += len(piece)
            self._send_queued()

    def get_write_buffer_size(self) -> int:
        """Return the number of plaintext bytes that the kernel has not accepted yet."""
        return self._queued + min(self._transport.get_write_buffer_size(), self._last_chunk)

    def flush(self) -> None:
        """Resume sending after the transport's buffer has drained, or after a pause for `MAX_BURST`."""
        self._burst = 0
        self._resuming = None
        self._send_queued()
        if self._closing and not self._queue:
            # Closed from within resume_writing(), asyncio's transport would end twice.
            asyncio.get_running_loop().call_soon(self._transport.close)

    def _send_queued(self) -> None:
        transport = self._transport
        while self._queue and not transport.get_write_buffer_size() and not transport.is_closing():
            if self._burst >= MAX_BURST:
                if self._resuming is None:
                    self._resuming = asyncio.get_running_loop().call_soon(self._on_writable)
                return
            self._encrypt_chunk()

    def _encrypt_chunk(self) -> None:
        assert self._ssl is not None
        queue = self._queue
        size = 0
        while queue and size < self._chunk_size:
            piece = queue.popleft()
            room = self._chunk_size - size
            if len(piece) > room:
                queue.appendleft(piece[room:])
                piece = piece[:room]
            size += self._ssl.write(piece)
        self._queued -= size
        self._burst += size
        self._last_chunk = size
        self._send_records()

    def _send_records(self) -> None:
        records = self._outgoing.read()
        if records and not self._transport.is_closing():
            self._transport.write(records)

    # Closing

    def is_closing(self) -> bool:
        """Return True if the session or its transport is closing or closed."""
        return self._closing or self._transport.is_closing()

    def close(self) -> None:
        """Stop reading, and close the transport once the queued bytes have been sent.

        No close_notify is sent: frames carry their lengths, so truncation is detected anyway.
        """
        self._closing = True
        if self._queue:
            self._transport.pause_reading()
        else:
            self._transport.close()

    def discard(self) -> None:
        """Drop the queued bytes, and everything that is written from now on."""
        self._discarding = True
        self._queue.clear()
        self._queued = 0

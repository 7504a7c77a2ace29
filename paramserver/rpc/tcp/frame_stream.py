"""Frame I/O over an asyncio transport: backpressure, liveness checks and closing.

`paramserver.rpc.wire.receiver.Receiver` parses incoming bytes, and
`paramserver.rpc.tcp.sender.Sender` writes frames, large ones without copying. A
`paramserver.rpc.tcp.tls.session.TlsSession` may lie between them and the transport.

A stream shuts down in two stages. Once *closed*, it sends and receives nothing, and all its
requests have failed. It has *ended* once the transport has released all buffers, at most
`CLOSE_TIMEOUT` later.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
import ssl
from collections.abc import Callable, Sequence
from typing import cast

from paramserver.base import Notifier
from paramserver.errors import (
    AuthenticationFailed,
    ConnectionLost,
    NotReady,
    ParamserverError,
    ProtocolError,
    Unreachable,
    VersionMismatch,
)
from paramserver.rpc.network import Traffic
from paramserver.rpc.requests import Buffer, to_failure
from paramserver.rpc.tcp.liveness import TICKS_PER_IDLE_TIMEOUT, Liveness, LivenessAction
from paramserver.rpc.tcp.sender import Sender
from paramserver.rpc.tcp.sockets import is_local, peer_address, set_low_watermark, tune
from paramserver.rpc.tcp.tls.session import TlsSession
from paramserver.rpc.wire.frames import HANDSHAKE_LIMITS, Flags, Header, Limits
from paramserver.rpc.wire.messages import Ping, Pong
from paramserver.rpc.wire.receiver import BodySink, Frame, Receiver

log = logging.getLogger(__name__)

CLOSE_TIMEOUT = 0.5
"""Seconds to wait for buffered bytes to be sent when closing."""
MIN_WATERMARK = 4 << 10
"""The smallest receive low watermark that is worth setting, in bytes; see `MAX_WATERMARK`."""
MAX_WATERMARK = 448 << 10
"""The most bytes of a large body that the kernel collects before it wakes the event loop."""

_NONE = int(Flags.NONE)


class FrameStream(asyncio.BufferedProtocol, abc.ABC):
    """One end of a stream of frames. Subclasses handle the frames and provide sinks for bodies.

    Args:
        limits: Maximum sizes of outgoing frames.
        checksum: Whether to checksum bodies; if None, only between different hosts. Bodies are never
            checksummed over TLS.
        traffic: Counts the frames that are sent.

    Attributes:
        is_client: True if this end opened the stream; handshake errors are then raised, not logged.
        changes: Notified when the stream closes.
    """

    # Without slots, CPython reaches the attributes of an object that has over 30 through a dict.
    __slots__ = (
        "_checksum", "_close_reason", "_idle", "_idle_interval", "_interval", "_limits",
        "_liveness", "_loop", "_reading", "_received", "_receiver", "_sender", "_timer", "_tls",
        "_traffic", "_transport", "_watermark", "address", "changes", "closed", "ended",
        "is_client", "last_received",
    )  # fmt: skip

    def __init__(self, limits: Limits, checksum: bool | None, traffic: Traffic) -> None:
        self._traffic = traffic
        self._limits = limits
        self._checksum = checksum
        self._loop = asyncio.get_running_loop()
        self._receiver = Receiver(HANDSHAKE_LIMITS, self._choose_sink)
        self._transport: asyncio.Transport | None = None
        self._sender: Sender | None = None
        self._tls: TlsSession | None = None
        self._reading = True
        self._close_reason: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.address = ""
        self.last_received = self._loop.time()
        self._received = 0  # bytes since the last tick
        self._watermark = 1
        self._liveness = Liveness()
        self._interval = self._idle_interval = 0.0
        self._idle = False
        self.changes = Notifier()
        self.closed = False
        self.is_client = False

    # Hooks for subclasses

    @abc.abstractmethod
    def _on_connected(self) -> None:
        """Start the protocol once the transport is connected."""

    @abc.abstractmethod
    def _negotiate_tls(self, tls: TlsSession) -> None:
        """Advance the TLS handshake with the bytes received so far.

        It may raise the same errors as `_receive`, which close the stream.
        """

    @abc.abstractmethod
    def _tls_error(self, error: ssl.SSLError) -> ParamserverError:
        """Return the reason for closing the stream after ``error``."""

    @abc.abstractmethod
    def _choose_sink(self, header: Header) -> BodySink | None:
        """Return the buffers to receive a frame's body into, or None if no memory is available now."""

    @abc.abstractmethod
    def _receive(self, frame: Frame) -> None:
        """Handle a complete frame.

        Raises:
            ProtocolError, VersionMismatch, AuthenticationFailed: The stream will be closed.
        """

    @abc.abstractmethod
    def _report_progress(self, header: Header, size: int) -> None:
        """Report that ``size`` bytes arrived since the last liveness check, in the middle of a body.

        ``header`` is the header of the frame whose body is still incomplete.
        """

    @abc.abstractmethod
    def _can_read(self) -> bool:
        """Return True if backpressure allows processing another frame."""

    @abc.abstractmethod
    def _has_pending(self) -> bool:
        """Return True if this end is waiting for a reply."""

    @abc.abstractmethod
    def _has_incoming(self) -> bool:
        """Return True if this end is serving a request."""

    @abc.abstractmethod
    def _fail_all(self) -> None:
        """Fail all pending requests and release resources because the stream has closed."""

    # asyncio protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configure the new transport and start the protocol."""
        self._transport = cast(asyncio.Transport, transport)
        self.address = peer_address(self._transport)
        tune(self._transport)
        if self._checksum is None:
            self._checksum = not is_local(self.address)
        self._sender = Sender(self._transport, self._checksum, self._traffic)
        self._on_connected()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer to read into next."""
        return (self._tls or self._receiver).get_buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes. An invalid frame closes this stream only."""
        if self._idle:
            self._leave_idle()
        self.last_received = self._loop.time()
        self._received += nbytes
        (self._tls or self._receiver).buffer_updated(nbytes)
        self._process_frames()

    def eof_received(self) -> bool:
        """Close the stream; half-open connections are not supported."""
        self._begin_close(None)
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all pending requests, and release all buffers."""
        self._mark_closed(exc)
        self._cancel_timer()
        if self._sender is not None:
            self._sender.release_all()
            assert self._transport is not None
            # frees the TLS buffers
            self._sender.output = self._transport
            self._tls = None
        if not self.ended.done():
            self.ended.set_result(None)

    def resume_writing(self) -> None:
        """Release sent buffers and resume reading, now that the write buffer is empty."""
        if self._tls is not None:
            self._tls.flush()
        self._update_reading(self._can_read())

    # TLS

    def _attach_tls(self) -> TlsSession:
        """Pass all further bytes through a new TLS session."""
        assert self._transport is not None
        assert self._sender is not None
        self._sender.output = self._tls = TlsSession(self._transport, self.resume_writing)
        return self._tls

    def _detach_tls(self) -> None:
        """Continue in plaintext, starting with the bytes that the session has not consumed."""
        assert self._transport is not None
        assert self._sender is not None
        assert self._tls is not None
        rest = self._tls.detach()
        self._sender.output = self._transport
        self._tls = None
        self._receiver.get_buffer()[: len(rest)] = rest
        self._receiver.buffer_updated(len(rest))

    def _next_tls_frame(self, tls: TlsSession) -> Frame | None:
        """Decrypt received bytes until a frame is complete, and return it, or None if none is.

        Later bytes stay encrypted in the session until the next call, so backpressure also works with
        TLS.
        """
        receiver = self._receiver
        if not tls.established:
            self._negotiate_tls(tls)
            if not tls.established:
                return receiver.next_frame()
        frame = receiver.next_frame()
        while frame is None and not receiver.stalled:
            count = tls.read_into(receiver.get_buffer())
            if not count:
                break
            receiver.buffer_updated(count)
            frame = receiver.next_frame()
        return frame

    # Frames

    def _process_frames(self) -> None:
        """Handle all complete frames, as far as backpressure allows.

        A body that is waiting for memory tries to acquire it even under backpressure. Otherwise this
        connection would stay at the head of the budget's queue, and block the connections behind it.
        """
        if self.closed or not (self._reading or self._receiver.stalled or self._can_read()):
            return
        can_read = True
        try:
            while can_read:
                tls = self._tls
                frame = self._receiver.next_frame() if tls is None else self._next_tls_frame(tls)
                if frame is None:
                    break
                self._receive(frame)
                can_read = self._can_read()
        except (ProtocolError, NotReady) as error:
            self._close_with_error(error)
            return
        except ssl.SSLError as error:
            self._close_with_error(self._tls_error(error))
            return
        except EOFError:
            self._begin_close(None)
            return
        except Exception as error:
            log.error("error while reading from %s", self.address, exc_info=error)
            self._close_with_error(
                ConnectionLost(f"{type(error).__name__} while reading: see the log")
            )
            return
        self._update_reading(can_read)
        if self._watermark > 1 or self._receiver.arriving is not None:
            self._update_watermark()

    def _update_watermark(self) -> None:
        """Let the kernel collect a body in large pieces, which saves most wake-ups and reads.

        The bytes that the kernel waits for must be certain to come, so they exclude what TLS has taken
        from the socket already. They also must not hide a slow link's progress from the liveness
        checks. So each check lowers the watermark, until the next read.
        """
        coming = self._receiver.body_left - (self._tls.undecrypted if self._tls else 0)
        size = min(MAX_WATERMARK, coming) if self._received else 0
        watermark = size if size >= MIN_WATERMARK else 1
        if watermark != self._watermark and not self.closed and self._transport is not None:
            self._watermark = watermark
            set_low_watermark(self._transport, watermark)

    def _send(
        self,
        message: object,
        flags: int,
        number: int,
        body: Sequence[Buffer] = (),
        *,
        attempt: int = 0,
        on_sent: Callable[[], None] | None = None,
    ) -> None:
        """Write one frame; ``on_sent`` is called once the body's memory is no longer needed."""
        if not self.closed and self._sender is not None:
            self._sender.write(message, flags, number, attempt, body, self._limits, on_sent)
        elif on_sent is not None:
            on_sent()

    def _update_reading(self, can_read: bool) -> None:
        """Pause or resume reading; on resuming, process the frames that are already buffered."""
        if self._sender is not None:
            self._sender.release_sent()
        if self.closed or self._transport is None:
            return
        should_read = can_read and not self._receiver.stalled
        if should_read != self._reading:
            self._reading = should_read
            if should_read:
                self._transport.resume_reading()
                self._loop.call_soon(self._process_frames)
            else:
                self._transport.pause_reading()

    # Liveness

    def _start_liveness_checks(self, idle_timeout: float, idle_ticks: int) -> None:
        """Start the timer that periodically checks whether the remote end is still responsive."""
        self._interval = idle_timeout / TICKS_PER_IDLE_TIMEOUT
        self._idle_interval = idle_ticks * self._interval
        self._call_later(self._interval, self._tick)

    def _tick(self) -> None:
        """Run one liveness check, and report the progress of a body being received."""
        assert self._sender is not None
        received = self._received
        self._received = 0
        self._update_watermark()
        # A server may read no further request until its reply has been downloaded.
        is_downloading = self.is_client and received > 0 and self._receiver.arriving is not None
        action = self._liveness.tick(
            received=received > 0,
            sent=self._sender.made_progress() or is_downloading,
            reading=self._reading,
            incomplete=self._receiver.incomplete
            or (self._tls is not None and self._tls.incomplete),
            expecting=self._has_pending(),
        )
        self._idle = action is LivenessAction.IDLE
        self._call_later(self._idle_interval if self._idle else self._interval, self._tick)
        if action is LivenessAction.PING:
            self._send(Ping(), _NONE, 0)
        elif action is LivenessAction.PONG:
            self._send_pong()
        elif action is LivenessAction.READ_TIMEOUT:
            self._close_unresponsive()
        elif action is LivenessAction.WRITE_TIMEOUT:
            self.abort(ConnectionLost(f"{self.address} has stopped reading from the connection"))
        if received:
            header = self._receiver.arriving
            if header is not None:
                self._report_progress(header, received)
        if self._receiver.stalled:
            self._process_frames()

    def _leave_idle(self) -> None:
        """Resume liveness checks at their normal interval, because the connection is no longer idle."""
        self._idle = False
        self._call_later(self._interval, self._tick)

    def _send_pong(self) -> None:
        # Buffered bytes will prove liveness just as well.
        if self._sender is not None and not self._sender.buffered:
            self._send(Pong(), _NONE, 0)

    def _close_unresponsive(self) -> None:
        """Close the stream because the remote end has been silent for the idle timeout.

        If this end is serving no request, it sends `Unreachable` as the reason. That tells the remote
        end that its pending requests were never read, and can safely be sent again.
        """
        silent = self._loop.time() - self.last_received
        text = f"no data from {self.address} for {silent:.1f} s, and no reply to a ping"
        self._close_with_error(ConnectionLost(text) if self._has_incoming() else Unreachable(text))

    # Closing

    def abort(self, reason: Exception | None = None) -> None:
        """Close immediately, discarding unsent bytes."""
        self._mark_closed(reason)
        if self._sender is not None:
            self._sender.abort()

    async def close(self) -> None:
        """Close the stream, and wait at most a second for the transport to finish."""
        self._begin_close(None)
        if self._transport is not None and not self.ended.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * CLOSE_TIMEOUT):
                    await asyncio.shield(self.ended)

    def _close_with_error(self, error: ParamserverError) -> None:
        """Send ``error`` to the remote end, and close.

        If connecting was canceled, the transport may already be closed without having notified us.
        """
        try:
            if self._transport is not None and not self._transport.is_closing():
                self._send(to_failure(error), _NONE, 0)
        finally:
            self._begin_close(error)

    def _begin_close(self, reason: Exception | None) -> None:
        """Close the stream; buffered bytes may still be sent for `CLOSE_TIMEOUT` seconds."""
        if reason is not None and not self.closed:
            serious = (
                isinstance(reason, AuthenticationFailed | VersionMismatch) and not self.is_client
            )
            level = logging.WARNING if serious else logging.DEBUG
            log.log(level, "closing the connection to %s: %s", self.address, reason)
        self._mark_closed(reason)
        self._close_transport()

    def _close_transport(self) -> None:
        """Close the transport, and abort it if the remote end does not read the remaining bytes."""
        output = self._tls or self._transport
        if output is None or output.is_closing():
            return
        output.close()
        self._call_later(CLOSE_TIMEOUT, self.abort)

    def _mark_closed(self, reason: Exception | None) -> None:
        """Stop sending and receiving, and fail all pending requests."""
        if self.closed:
            return
        self.closed = True
        # A traceback would keep the buffer of the failed read alive as long as the connection.
        self._close_reason = reason.with_traceback(None) if reason is not None else None
        self._cancel_timer()
        self._fail_all()
        self._receiver.close()
        self.changes.notify()

    # One timer serves the handshake timeout, then liveness checks, then the close timeout

    def _call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(seconds, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

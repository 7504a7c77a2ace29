"""Frames over one transport: whole frames in, frames out, and the end of both.

What arrives is parsed by `paramserver.wire.receiver.Receiver`. What leaves goes through
`paramserver.transport.tcp.sender.Sender`, without copies if it is large.

A stream ends in two steps. First it is *closed*: nothing is sent or received any more, and everything
that waited for it has failed. Then, once its transport holds no memory any more, it has *ended*: at
once if that is possible, after half a second at most.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import cast

from paramserver.base.waiting import Notifier
from paramserver.errors import (
    AuthenticationFailed,
    ConnectionLost,
    ParamserverError,
    ProtocolError,
    Unreachable,
    VersionMismatch,
)
from paramserver.transport.requests import Buffer, to_failure
from paramserver.transport.tcp.liveness import TICKS, Liveness, LivenessAction
from paramserver.transport.tcp.sender import Sender
from paramserver.transport.tcp.sockets import is_local, peer_address, tune
from paramserver.wire.frames import HANDSHAKE_LIMITS, Flags, Header, Limits
from paramserver.wire.messages.handshake import Ping, Pong
from paramserver.wire.receiver import BodySink, Frame, Receiver

log = logging.getLogger(__name__)

CLOSING_TIMEOUT = 0.5
"""The most seconds that bytes written before the close may take to leave."""

_NONE = int(Flags.NONE)


class FrameStream(asyncio.BufferedProtocol, abc.ABC):
    """One end of a stream of frames. A subclass takes the frames and gives the sinks of bodies.

    ``checksum`` says if bodies are covered by a checksum: by default between hosts only. ``changes`` is
    notified when the stream closes.
    """

    connects = False
    """True if this end asked for the stream: who did so gets the error that ends its handshake."""

    def __init__(self, limits: Limits, checksum: bool | None) -> None:
        self._limits = limits
        self._checksum = checksum
        self._loop = asyncio.get_running_loop()
        self._receiver = Receiver(HANDSHAKE_LIMITS, self._choose_sink)
        self._transport: asyncio.Transport | None = None
        self._sender: Sender | None = None
        self._reading = True
        self._why: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.address = ""
        self.last_heard = self._loop.time()
        self._received = 0  # bytes since the last tick
        self._liveness = Liveness()
        self._interval = self._rest = 0.0
        self._rests = False
        self.changes = Notifier()
        self.closed = False

    # What a subclass decides

    @abc.abstractmethod
    def _begin(self) -> None:
        """Begin to speak: the transport is there."""

    @abc.abstractmethod
    def _choose_sink(self, header: Header) -> BodySink | None:
        """Return the sink of a body, None if there is no room for it now."""

    @abc.abstractmethod
    def _receive(self, frame: Frame) -> None:
        """Take a whole frame.

        Raises:
            ProtocolError, VersionMismatch, AuthenticationFailed: the stream ends.
        """

    @abc.abstractmethod
    def _report_progress(self, header: Header, size: int) -> None:
        """Handle a tick in which ``size`` bytes arrived and a frame's body is still incomplete."""

    @abc.abstractmethod
    def _has_room(self) -> bool:
        """Return True if one more frame may be taken."""

    @abc.abstractmethod
    def _expects(self) -> bool:
        """Return True if the other side owes an answer."""

    @abc.abstractmethod
    def _is_answering(self) -> bool:
        """Return True if this side owes an answer."""

    @abc.abstractmethod
    def _fail_all(self) -> None:
        """Fail everything that waits for this stream: it has closed."""

    # The event loop's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the transport, and begin."""
        self._transport = cast(asyncio.Transport, transport)
        self.address = peer_address(self._transport)
        tune(self._transport)
        if self._checksum is None:
            self._checksum = not is_local(self.address)
        self._sender = Sender(self._transport, self._checksum)
        self._begin()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the memory for the next bytes."""
        return self._receiver.get_buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Take bytes that arrived. Bytes that are no frame end this stream and nothing else."""
        if self._rests:
            self._stir()
        self.last_heard = self._loop.time()
        self._received += nbytes
        self._receiver.buffer_updated(nbytes)
        self._take()

    def eof_received(self) -> bool:
        """Close: there are no half-open connections."""
        self._abandon(None)
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail everything that waits, and free all memory."""
        self._stop(exc)
        self._cancel_timer()
        if self._sender is not None:
            self._sender.let_go()
        if not self.ended.done():
            self.ended.set_result(None)

    def resume_writing(self) -> None:
        """Go on: all bytes written have left."""
        self._steer(self._has_room())

    # Frames

    def _take(self) -> None:
        """Take the frames that are whole, as long as there is room for their answers.

        A body that waited for memory takes it in any case, so that it does not hold up others.
        """
        if self.closed or not (self._reading or self._receiver.stalled or self._has_room()):
            return
        room = True
        try:
            while room and (frame := self._receiver.next_frame()) is not None:
                self._receive(frame)
                room = self._has_room()
        except (ProtocolError, VersionMismatch, AuthenticationFailed) as error:
            self._end_with(error)
            return
        except Exception as error:
            log.error("while reading from %s", self.address, exc_info=error)
            self._end_with(ConnectionLost(f"{type(error).__name__} while reading: see that log"))
            return
        self._steer(room)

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

    def _steer(self, room: bool) -> None:
        """Read only while there is ``room``; take the frames that were left when there was none."""
        if self._sender is not None:
            self._sender.settle()
        if self.closed or self._transport is None:
            return
        wanted = room and not self._receiver.stalled
        if wanted != self._reading:
            self._reading = wanted
            if wanted:
                self._transport.resume_reading()
                self._loop.call_soon(self._take)
            else:
                self._transport.pause_reading()

    # Signs of life

    def _watch(self, idle_timeout: float, rest: int) -> None:
        """Look from now on if the other side is alive; see `paramserver.transport.tcp.liveness`."""
        self._interval = idle_timeout / TICKS
        self._rest = rest * self._interval
        self._call_later(self._interval, self._tick)

    def _tick(self) -> None:
        """Do what is to be done at a tick."""
        assert self._sender is not None
        received, self._received = self._received, 0
        step = self._liveness.tick(
            heard=received > 0,
            taken=self._sender.is_taken(),
            reading=self._reading,
            incomplete=self._receiver.incomplete,
            expecting=self._expects(),
        )
        self._rests = step is LivenessAction.IDLE
        self._call_later(self._rest if self._rests else self._interval, self._tick)
        if step is LivenessAction.PING:
            self._send(Ping(), _NONE, 0)
        elif step is LivenessAction.PONG:
            self._say_alive()
        elif step is LivenessAction.GIVE_UP_SILENT:
            self._give_up()
        elif step is LivenessAction.GIVE_UP_UNREAD:
            self.abort(ConnectionLost(f"{self.address} takes nothing of what is sent to it"))
        if received and (header := self._receiver.arriving) is not None:
            self._report_progress(header, received)
        if self._receiver.stalled:
            self._take()

    def _stir(self) -> None:
        """Look again after one tick: something goes on."""
        self._rests = False
        self._call_later(self._interval, self._tick)

    def _say_alive(self) -> None:
        # Bytes that wait already will be a sign of life.
        if self._sender is not None and not self._sender.waiting:
            self._send(Pong(), _NONE, 0)

    def _give_up(self) -> None:
        """End a silent stream. `Unreachable` tells the other side that no request of it was lost."""
        silent = self._loop.time() - self.last_heard
        text = f"nothing came from {self.address} for {silent:.1f} s, not even an answer to a ping"
        self._end_with(ConnectionLost(text) if self._is_answering() else Unreachable(text))

    # The end

    def abort(self, why: Exception | None = None) -> None:
        """End the stream now; no further byte leaves."""
        self._stop(why)
        if self._sender is not None:
            self._sender.cut()

    async def close(self) -> None:
        """Close the stream; it has ended within a second."""
        self._abandon(None)
        if self._transport is not None and not self.ended.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * CLOSING_TIMEOUT):
                    await asyncio.shield(self.ended)

    def _end_with(self, error: ParamserverError) -> None:
        """Tell the other side an error, and close.

        The transport may be gone already, and not have said so: if connecting was cancelled.
        """
        try:
            if self._transport is not None and not self._transport.is_closing():
                self._send(to_failure(error), _NONE, 0)
        finally:
            self._abandon(error)

    def _abandon(self, why: Exception | None) -> None:
        """Close; bytes already written may still leave, for half a second."""
        if why is not None and not self.closed:
            serious = isinstance(why, AuthenticationFailed | VersionMismatch) and not self.connects
            level = logging.WARNING if serious else logging.DEBUG
            log.log(level, "closing the connection to %s: %s", self.address, why)
        self._stop(why)
        self._leave()

    def _leave(self) -> None:
        """Close the transport, by force if the other side does not take the last bytes."""
        if self._transport is None or self._transport.is_closing():
            return
        self._transport.close()
        self._call_later(CLOSING_TIMEOUT, self.abort)

    def _stop(self, why: Exception | None) -> None:
        """Stop sending and receiving; fail everything that waits for this stream."""
        if self.closed:
            return
        self.closed = True
        # A traceback would keep the buffer of the failed read alive as long as the connection.
        self._why = why.with_traceback(None) if why is not None else None
        self._cancel_timer()
        self._fail_all()
        self._receiver.close()
        self.changes.notify()

    # The timer: for the handshake, then for signs of life, then for the last bytes

    def _call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(seconds, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

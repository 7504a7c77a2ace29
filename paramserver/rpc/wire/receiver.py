"""A sans-I/O parser that splits a byte stream into frames.

The caller reads into `Receiver.get_buffer`, reports the count to `Receiver.buffer_updated`, and
collects frames from `Receiver.next_frame`. Headers and metadata pass through a scratch buffer, so a
small frame takes one read. A body is read directly into its sink: a buffer from the receive budget,
or the requester's own buffers for a reply. If no sink is available the receiver is ``stalled``: the
caller stops reading, and calls `Receiver.next_frame` again when memory is freed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from paramserver.errors import BadFrame
from paramserver.rpc.wire.frames import (
    HEADER_SIZE,
    Flags,
    Header,
    Limits,
    compute_checksum,
    parse_header,
)

SCRATCH_SIZE = 64 * 1024
HANDSHAKE_SCRATCH_SIZE = 4096
_REPLY = int(Flags.REPLY)
_SHARED_BODY = int(Flags.SHARED_BODY)
_CHECKED_BODY = int(Flags.CHECKED_BODY)


class BodySink(Protocol):
    """The destination of a frame's body: ``views`` whose lengths add up to the body's length."""

    views: Sequence[memoryview]

    def release(self) -> None:
        """Release the memory."""


class Discard:
    """A sink that throws a body away by reading it into the same small buffer again and again.

    The frame's checksum cannot be verified then, so the frame must be ignored.
    """

    __slots__ = ("views",)

    def __init__(self, length: int) -> None:
        block = memoryview(bytearray(min(length, SCRATCH_SIZE)))
        whole, rest = divmod(length, max(len(block), 1))
        self.views: Sequence[memoryview] = [block] * whole + ([block[:rest]] if rest else [])

    def release(self) -> None:
        """Do nothing: this sink holds no pooled memory."""


@dataclass(slots=True)
class Frame:
    """A complete frame; ``sink`` holds its body, or is None if it has no body."""

    header: Header
    meta: bytes
    sink: BodySink | None

    def __str__(self) -> str:
        return f"<Frame {self.header}>"


class Receiver:
    """Splits a byte stream into frames.

    Args:
        limits: Maximum frame sizes until `open` is called.
        choose: Returns the sink for a frame's body, or None if no memory is available now.

    Attributes:
        stalled: True while the current frame waits for a sink.
    """

    def __init__(self, limits: Limits, choose: Callable[[Header], BodySink | None]) -> None:
        self._limits = limits
        self._choose = choose
        self._scratch_size = HANDSHAKE_SCRATCH_SIZE
        self._scratch = bytearray(HANDSHAKE_SCRATCH_SIZE)
        self._view = memoryview(self._scratch)
        self._start = 0
        self._stop = 0
        self._header: Header | None = None
        self._meta = b""
        self._sink: BodySink | None = None
        self._views: list[memoryview] = []
        self._filled = 0
        self._closed = False
        self.stalled = False

    def __repr__(self) -> str:
        return f"<Receiver of {self._header}, {self._stop - self._start} bytes unread>"

    @property
    def incomplete(self) -> bool:
        """True if a frame has been partially received."""
        return self._header is not None or self._stop > self._start

    @property
    def arriving(self) -> Header | None:
        """The header of the frame whose body is currently being received, if any."""
        return self._header if self._views else None

    @property
    def body_left(self) -> int:
        """Number of bytes still missing from the body being received."""
        return sum(map(len, self._views)) - self._filled

    def open(self, limits: Limits) -> None:
        """Accept frames up to the sizes in ``limits``, now that the handshake has succeeded."""
        self._limits = limits
        self._scratch_size = SCRATCH_SIZE
        self._resize(SCRATCH_SIZE)

    def get_buffer(self) -> memoryview:
        """Return the buffer to read into next; it is never empty unless stalled."""
        if self._views:
            view = self._views[-1]
            return view[self._filled :] if self._filled else view
        if self._start == self._stop:
            self._start = self._stop = 0
            if len(self._scratch) > self._scratch_size:
                self._resize(self._scratch_size)
            return self._view
        if self._stop == len(self._scratch):
            self._resize(len(self._scratch))
        return self._view[self._stop :]

    def buffer_updated(self, count: int) -> None:
        """Record that ``count`` bytes were written to the buffer from `get_buffer`."""
        if self._closed:
            return
        if self._views:
            self._advance(count)
        else:
            self._stop += count

    def next_frame(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes or a sink are needed.

        Raises:
            ProtocolError: The frame is invalid or too large.
            VersionMismatch: The frame belongs to another protocol version.
        """
        header = self._header
        if header is None:
            start = self._start
            begin = self._start + HEADER_SIZE
            if begin > self._stop:
                return None
            header = parse_header(self._view[start:begin], self._limits)
            end = begin + header.meta
            if end > self._stop:
                if end - start > len(self._scratch):
                    self._resize(end - start)
                return None
            self._header = header
            self._meta = self._view[begin:end].tobytes()
            self._start = end
        if header.body and self._sink is None:
            sink = self._choose(header)
            self.stalled = sink is None
            if sink is None:
                return None
            self._start_body(sink)
        if self._views:
            return None
        sink = self._sink
        body = sink.views if sink is not None and header.flags & _CHECKED_BODY else ()
        if compute_checksum(self._meta, body) != header.checksum and not isinstance(sink, Discard):
            raise BadFrame(f"frame was corrupted in transit: {header}")
        self._header = self._sink = None
        return Frame(header, self._meta, sink)

    def forget(self, request: int) -> None:
        """Discard the rest of the reply to ``request``, if that reply is being received.

        The requester has stopped waiting and may reuse its buffers, so nothing more may be written to
        them.
        """
        header = self._header
        if (
            self._sink is not None
            and header is not None
            and header.flags & (_REPLY | _SHARED_BODY) == _REPLY
            and header.request == request
        ):
            left = self.body_left
            self._sink.release()
            self._sink = Discard(left)
            self._views = list(self._sink.views)
            self._filled = 0

    def close(self) -> None:
        """Stop receiving: release the sink of a partial body and drop buffered bytes."""
        self._closed = True
        self.stalled = False
        sink = self._sink
        self._sink = None
        self._header = None
        self._views = []
        self._start = self._stop = 0
        if sink is not None:
            sink.release()

    def _resize(self, size: int) -> None:
        """Move the unread bytes to the front of a scratch buffer of ``size`` bytes."""
        waiting = bytes(self._view[self._start : self._stop])
        if size != len(self._scratch):
            self._scratch = bytearray(size)
            self._view = memoryview(self._scratch)
        self._view[: len(waiting)] = waiting
        self._start = 0
        self._stop = len(waiting)

    def _start_body(self, sink: BodySink) -> None:
        """Start filling ``sink``, with the body bytes already in the scratch buffer."""
        self._sink = sink
        self._filled = 0
        views = sink.views
        start = self._start
        if len(views) == 1 and len(views[0]) <= self._stop - start:
            self._start = start + len(views[0])
            views[0][:] = self._view[start : self._start]  # the whole body is buffered
            return
        self._views = [view for view in reversed(views) if len(view)]
        while self._views and self._start < self._stop:
            target = self._views[-1]
            count = min(self._stop - self._start, len(target) - self._filled)
            begin = self._start
            self._start += count
            target[self._filled : self._filled + count] = self._view[begin : self._start]
            self._advance(count)

    def _advance(self, count: int) -> None:
        self._filled += count
        if self._filled == len(self._views[-1]):
            self._views.pop()
            self._filled = 0

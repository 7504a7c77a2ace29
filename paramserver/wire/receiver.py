"""The receiving half of a connection, as a state machine of buffers: no sockets.

It says where the next bytes go (`Receiver.get_buffer`), takes note of them
(`Receiver.buffer_updated`) and makes frames of them one by one (`Receiver.next_frame`). Headers and
metas pass through a scratch buffer, so that a small frame is one read. A body goes straight to its
sink: a buffer of the receive budget, or the views that the requester of a reply gave. If the budget
has no room now, the receiver is stalled: the caller stops reading, and asks for the next frame again
once there may be room.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from paramserver.errors import BadFrame
from paramserver.wire.frames import (
    HEADER_SIZE,
    Flags,
    FrameMac,
    Header,
    Limits,
    compute_checksum,
    parse_header,
)

SCRATCH = 64 * 1024
FIRST_SCRATCH = 4096
_REPLY = int(Flags.REPLY)
_SHARED_BODY = int(Flags.SHARED_BODY)
_CHECKED_BODY = int(Flags.CHECKED_BODY)


class BodySink(Protocol):
    """The memory that a body is read into: views of just as many bytes."""

    views: Sequence[memoryview]

    def release(self) -> None:
        """Give the memory back."""


class Discard:
    """The sink of a body that is not wanted: it overwrites the same bytes over and over.

    The checksum cannot be verified then, so nothing may be made of such a frame.
    """

    __slots__ = ("views",)

    def __init__(self, length: int) -> None:
        block = memoryview(bytearray(min(length, SCRATCH)))
        whole, rest = divmod(length, max(len(block), 1))
        self.views: Sequence[memoryview] = [block] * whole + ([block[:rest]] if rest else [])

    def release(self) -> None:
        """Do nothing: there is no memory to give back."""


@dataclass(slots=True)
class Frame:
    """A whole frame; ``sink`` holds its body, None if it has none."""

    header: Header
    meta: bytes
    sink: BodySink | None

    def __str__(self) -> str:
        return f"<Frame {self.header}>"


class Receiver:
    """Makes frames of bytes. ``choose`` returns a body's sink, None if there is no room now.

    Frames must carry the other side's ``seal`` once there is one.
    """

    def __init__(self, limits: Limits, choose: Callable[[Header], BodySink | None]) -> None:
        self._limits = limits
        self._choose = choose
        self._largest = FIRST_SCRATCH
        self._scratch = bytearray(FIRST_SCRATCH)
        self._view = memoryview(self._scratch)
        self._start = 0
        self._stop = 0
        self._header: Header | None = None
        self._raw = self._meta = b""
        self._sink: BodySink | None = None
        self._views: list[memoryview] = []
        self._filled = 0
        self._closed = False
        self.seal: FrameMac | None = None
        self.stalled = False

    def __repr__(self) -> str:
        return f"<Receiver of {self._header}, {self._stop - self._start} bytes unread>"

    @property
    def incomplete(self) -> bool:
        """True if a frame has begun and is not whole yet."""
        return self._header is not None or self._stop > self._start

    @property
    def arriving(self) -> Header | None:
        """The header of the frame whose body is on its way into its sink."""
        return self._header if self._views else None

    @property
    def body_left(self) -> int:
        """The bytes that the body under way still lacks."""
        return sum(map(len, self._views)) - self._filled

    def open(self, limits: Limits) -> None:
        """Take frames up to ``limits`` from here on: the other side is known now."""
        self._limits = limits
        self._largest = SCRATCH
        self._resize(SCRATCH)

    def get_buffer(self) -> memoryview:
        """Return the memory for the next bytes; never empty unless stalled."""
        if self._views:
            view = self._views[-1]
            return view[self._filled :] if self._filled else view
        if self._start == self._stop:
            self._start = self._stop = 0
            if len(self._scratch) > self._largest:
                self._resize(self._largest)
        elif self._stop == len(self._scratch):
            self._resize(len(self._scratch))
        return self._view[self._stop :]

    def buffer_updated(self, count: int) -> None:
        """Take note of ``count`` bytes written into the buffer."""
        if self._closed:
            return
        if self._views:
            self._advance(count)
        else:
            self._stop += count

    def next_frame(self) -> Frame | None:
        """Return the next whole frame, None if bytes, or room for a body, are missing.

        Raises:
            ProtocolError: these bytes are no frame, or one beyond the limits.
            VersionMismatch: they are one of another version of the protocol.
        """
        header = self._header
        if header is None:
            if self._stop - self._start < HEADER_SIZE:
                return None
            header = self._next_header()
            if header is None:
                return None
            self._header = header
        if header.body and self._sink is None:
            sink = self._choose(header)
            self.stalled = sink is None
            if sink is None:
                return None
            self._begin(sink)
        if self._views:
            return None
        sink = self._sink
        if not isinstance(sink, Discard) and not self._is_intact(header, sink):
            raise BadFrame(f"{header} was damaged on its way")
        self._header = self._sink = None
        return Frame(header, self._meta, sink)

    def forget(self, request: int) -> None:
        """Discard the rest of a reply's body: its requester has gone, and with it the views."""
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
        """Take no more: release the sink of a half-read body, drop the bytes read."""
        self._closed = True
        self.stalled = False
        sink, self._sink = self._sink, None
        self._header = None
        self._views = []
        self._start = self._stop = 0
        if sink is not None:
            sink.release()

    def _is_intact(self, header: Header, sink: BodySink | None) -> bool:
        """Return True if the checksum of the frame that is whole now is right."""
        body = () if sink is None or not header.flags & _CHECKED_BODY else sink.views
        if self.seal is None:
            return compute_checksum(self._meta, body) == header.checksum
        return self.seal.verify(self._raw, self._meta, body)

    def _next_header(self) -> Header | None:
        """Take header and meta from the scratch buffer; None if the meta is not all here."""
        start = self._start
        begin = start + HEADER_SIZE
        self._raw = bytes(self._view[start:begin])
        header = parse_header(self._raw, self._limits)
        end = begin + header.meta
        if end > self._stop:
            if end - start > len(self._scratch):
                self._resize(end - start)
            return None
        self._meta = bytes(self._view[begin:end])
        self._start = end
        return header

    def _resize(self, size: int) -> None:
        """Move the unread bytes to the front of a scratch buffer of ``size`` bytes."""
        waiting = bytes(self._view[self._start : self._stop])
        if size != len(self._scratch):
            self._scratch = bytearray(size)
            self._view = memoryview(self._scratch)
        self._view[: len(waiting)] = waiting
        self._start, self._stop = 0, len(waiting)

    def _begin(self, sink: BodySink) -> None:
        """Fill a sink, first with the body's bytes in the scratch buffer."""
        self._sink = sink
        self._filled = 0
        views, start = sink.views, self._start
        if len(views) == 1 and len(views[0]) <= self._stop - start:
            self._start = start + len(views[0])
            views[0][:] = self._view[start : self._start]  # a small body is here at once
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

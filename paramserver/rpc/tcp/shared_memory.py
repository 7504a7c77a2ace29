"""Passes large bodies between local processes through shared memory.

Each end of a Unix connection creates a memfd segment for what it sends, and the other end maps it
through ``/proc/PID/fd/FD``. A frame then carries only the body's offset and length. The receiver
reads the body in place and marks it free. Bodies go through the socket if the segment is full, or
if the receiver cannot open it, as from another container.

A body whose pieces are all in `paramserver.rpc.tcp.arena` is passed by reference instead of copied.
Each reference has a flag at the start of the segment, and the sender keeps the piece until the receiver
has cleared that flag. Neither a timeout nor a closed connection releases a piece, because a receiver
that is merely frozen would go on reading when it wakes up. The only other way to release it is that the
receiver unmaps the segment, at the latest by dying. The sender sees that from a lock that the mapping
holds.

For example, a primary shares a slice's weights and Adam state with its backup, which keeps them as its
replica. The next step writes other arrays. When the backup has those, it drops the earlier state, and
the primary's pool gets that memory back. If the primary dies, the backup's mapping keeps the pages.

Linux only. The kernel frees a segment when the last process unmaps it.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import mmap
import os
import struct
import threading
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from paramserver.base import POLL_INTERVAL, Floats
from paramserver.errors import BadMessage
from paramserver.operating_system import allocate_pages, create_memfd, open_memfd
from paramserver.rpc.receive_budget import RequestBody
from paramserver.rpc.requests import EMPTY_BODY, copy_bytes
from paramserver.rpc.tcp.arena import ARENA

SEGMENT_SIZE = 49 << 20
"""Size in bytes of the segment for a connection's requests; pages are allocated on demand."""
REPLY_SEGMENT_SIZE = 17 << 20
"""Size in bytes of the segment for a connection's replies.

It is smaller than `SEGMENT_SIZE` because replies gain less from shared memory. A reply is copied into
the segment and out again, which is as many copies as through the socket.
"""
MAX_PROCESS_SIZE = 1 << 30
"""Maximum bytes of shared memory that all connections of a process may allocate."""
MAX_CLIENTS_SIZE = 64 << 20
"""The bytes that all segments for replies to clients may take, and also their pieces of the arena."""
MAX_RETAINED_SIZE = SEGMENT_SIZE // 8
"""Largest body, in bytes, that a receiver may retain in shared memory instead of copying it."""
BLOCK_SIZE = 128
"""The alignment of bodies in a segment, and the size of the header that precedes each body.

The header's first byte is 1 while the body is in use. The receiver sets it to 0 to free the body.
"""
MAX_REFERENCES = 4096
"""The number of pieces that one connection can share at a time. Further bodies are copied."""
MAX_PIECES = 2048
"""The number of pieces in a body that is passed by reference, which keeps that reference small."""

_SHM_REF = struct.Struct("<QQQ")
"""One piece of a body: the position of its flag in the segment, its offset and its length."""
MAX_REF_SIZE = _SHM_REF.size * MAX_PIECES

_SHARING_WRITERS: set[ShmWriter] = set()
"""Keeps the writers alive whose memory a receiver may refer to, and with them that memory."""


class ShmWriter:
    """The shared memory segment for outgoing bodies; ``descriptor`` is its file descriptor.

    Pages are allocated on demand, and kept until the writer is closed.

    Attributes:
        has_arena: True once the receiver has mapped the arena; None until it has been asked to.
        references: The offset in the arena and the memory of each shared piece, by its flag's position.
        for_client: True if the receiver is a client, to which `MAX_CLIENTS_SIZE` applies.
    """

    total_allocated: ClassVar[int] = 0
    clients_allocated: ClassVar[int] = 0
    for_client = False
    descriptor = -1

    def __init__(self, size: int = SEGMENT_SIZE) -> None:
        """Create the segment; raise OSError if the system cannot provide it."""
        self._held: list[tuple[int, int]] = []
        self._allocated = 0
        self._thread = threading.get_ident()  # only this thread may reclaim its pieces
        self.has_arena: bool | None = None
        self.references: dict[int, tuple[int, memoryview]] = {}
        self.descriptor, self._mapping = create_memfd("paramserver", MAX_REFERENCES + size)
        self._memory = memoryview(self._mapping)

    def __del__(self) -> None:
        if not self.references:  # or the process is exiting
            self.close()

    def share(self, pieces: Sequence[memoryview], offsets: Sequence[int]) -> bytes | None:
        """Share a body whose ``pieces`` are at ``offsets`` in the arena, and return its reference.

        The result is None if there are no offsets, or if the receiver cannot read the body in place.
        """
        room = min(MAX_REFERENCES - len(self.references), MAX_PIECES)
        if not self.has_arena or not 0 < len(offsets) <= room:
            return None
        # The segment begins with one flag byte per reference, which is 1 while the receiver uses it.
        if not self._allocate(MAX_REFERENCES):
            return None
        if self.for_client and not self._may_share(offsets):
            return None
        _SHARING_WRITERS.add(self)
        ref = b""
        for piece, offset in zip(pieces, offsets, strict=True):
            flag = self._mapping.find(b"\0", 0, MAX_REFERENCES)
            self._memory[flag] = 1
            self.references[flag] = (offset, piece)
            ref += _SHM_REF.pack(flag, offset, len(piece))
        return ref

    def _may_share(self, offsets: Sequence[int]) -> bool:
        """Return False if other clients keep too much of the arena, and these pieces would add to it.

        A piece cannot be taken back from a frozen client, so each could keep another version forever.
        """
        kept: dict[int, memoryview] = {}
        for writer in [*_SHARING_WRITERS]:
            if writer.for_client and writer is not self and writer._thread == self._thread:
                writer.reclaim()  # its connection does so only when the next request arrives
                kept.update(writer.references.values())
        return sum(map(len, kept.values())) < MAX_CLIENTS_SIZE or kept.keys() >= {*offsets}

    def reclaim(self) -> None:
        """Drop the references to the pieces that the receiver has released."""
        memory = self._memory
        for flag in [flag for flag in self.references if not memory[flag]]:
            del self.references[flag]

    def put(self, pieces: Sequence[memoryview], length: int) -> bytes | None:
        """Copy a body of ``length`` bytes into the segment, and return the reference to send instead.

        The result is None if the segment has no room for the body.
        """
        memory = self._memory
        held = self._held = [span for span in self._held if memory[span[0]]]
        needed = BLOCK_SIZE + -(-length // BLOCK_SIZE) * BLOCK_SIZE
        # first fit: the gap, and the number of bodies before it
        start = MAX_REFERENCES
        before = 0
        for first, end in held:
            if first - start >= needed:
                break
            start = end
            before = before + 1
        if start + needed > len(memory) or not self._allocate(start + needed):
            return None
        to = start + BLOCK_SIZE
        for piece in pieces:
            copy_bytes(memory[to : to + len(piece)], piece)
            to += len(piece)
        memory[start] = 1
        held.insert(before, (start, start + needed))
        return _SHM_REF.pack(start, start + BLOCK_SIZE, length)

    def _allocate(self, end: int) -> bool:
        """Allocate the segment's pages up to offset ``end``, and return False if that fails.

        Pages are allocated before they are written, because a failure during a write would raise
        SIGBUS.
        """
        more = end - self._allocated
        if more > 0:
            if self.descriptor < 0 or ShmWriter.total_allocated + more > MAX_PROCESS_SIZE:
                return False
            is_limited = self.for_client and end > MAX_REFERENCES
            if is_limited and ShmWriter.clients_allocated + more > MAX_CLIENTS_SIZE:
                return False
            try:
                allocate_pages(self.descriptor, self._allocated, more)
            except OSError:
                return False
            self._allocated = end
            ShmWriter.total_allocated += more
            if self.for_client:
                ShmWriter.clients_allocated += more
        return True

    def close(self) -> None:
        """Close the descriptor once all pieces are released; the memory remains while it is mapped."""
        if self.references:
            self.reclaim()
            with contextlib.suppress(OSError):  # the receiver still has the segment mapped
                fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.references.clear()
        if self.references:
            asyncio.get_running_loop().call_later(POLL_INTERVAL, self.close)
        elif self.descriptor >= 0:
            _SHARING_WRITERS.discard(self)
            os.close(self.descriptor)
            self.descriptor = -1
            ShmWriter.total_allocated -= self._allocated
            if self.for_client:
                ShmWriter.clients_allocated -= self._allocated


def is_referenced(array: Floats) -> bool:
    """Return True if another process may still read any part of ``array`` through shared memory.

    Check this before overwriting an array that was sent as the body of a message.
    """
    if not _SHARING_WRITERS:
        return False
    for start in ARENA.offsets([array.data]):
        for writer in [*_SHARING_WRITERS]:
            for offset, _ in [*writer.references.values()]:
                if 0 <= offset - start < array.nbytes:
                    return True
    return False


class _Piece:
    """Bytes in the sender's shared memory, in use until `release` or garbage collection.

    An array that is created from a piece keeps it alive.
    """

    __slots__ = ("_flag", "_process", "_segment", "view")

    def __init__(self, view: memoryview, segment: memoryview, flag: int) -> None:
        self.view = view
        self._flag = flag
        self._process = os.getpid()
        self._segment: memoryview | None = segment

    @property
    def __array_interface__(self) -> dict[str, object]:
        return np.frombuffer(self.view, np.float32).__array_interface__

    def release(self) -> None:
        """Let the sender reuse the memory. In a forked child, this does nothing."""
        if self._segment is not None and self._process == os.getpid():
            self._segment[self._flag] = 0
            self._segment = None

    __del__ = release


class SharedBody(RequestBody):
    """A body in the sender's shared memory. If it has several pieces, its ``view`` is empty."""

    def __init__(self, pieces: Sequence[_Piece], *, by_reference: bool) -> None:
        self._pieces = pieces
        self.by_reference = by_reference
        self.views = [piece.view for piece in pieces]
        self.view = self.views[0] if len(pieces) == 1 else EMPTY_BODY

    def retain_floats(self) -> list[Floats] | None:
        """Return the pieces as float32 arrays, each of which stays valid until it is collected.

        Returns None if a body in the segment exceeds `MAX_RETAINED_SIZE`, because keeping it would
        block too much of that segment.
        """
        if not self.by_reference and len(self.view) > MAX_RETAINED_SIZE:
            return None
        return [*map(np.asarray, self._pieces)]

    def release(self) -> None:
        """Mark the memory as free, so that the sender can reuse it."""
        for piece in self._pieces:
            piece.release()


def _map(process: int, descriptor: int, *, is_segment: bool) -> memoryview | None:
    """Map the sealed file ``descriptor`` of ``process``; return None on failure.

    A segment is writable, and stays locked for as long as it is mapped. An arena is read-only.
    """
    with contextlib.suppress(OSError, ValueError), open_memfd(process, descriptor) as opened:
        if is_segment:
            fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
        access = mmap.ACCESS_WRITE if is_segment else mmap.ACCESS_READ
        return memoryview(mmap.mmap(opened, 0, access=access))
    return None


class ShmReader:
    """The mappings of the remote end's shared memory segment, and of its arena."""

    def __init__(self, process: int, segment: memoryview) -> None:
        self._process = process
        self._segment = segment
        self._arena = EMPTY_BODY

    @staticmethod
    def open(process: int, descriptor: int) -> ShmReader | None:
        """Map the segment with file ``descriptor`` in ``process``; return None on failure."""
        segment = _map(process, descriptor, is_segment=True)
        return None if segment is None else ShmReader(process, segment)

    def open_arena(self, descriptor: int) -> bool:
        """Map the other process's `Arena`, to read its arrays in place; return False on failure."""
        self._arena = _map(self._process, descriptor, is_segment=False) or self._arena
        return bool(self._arena)

    def body(self, ref: memoryview, max_size: int) -> SharedBody:
        """Return the body that the packed reference ``ref`` points to.

        Raises:
            BadMessage: The reference is invalid, or the body exceeds ``max_size`` bytes.
        """
        if not ref or len(ref) % _SHM_REF.size:
            raise BadMessage(f"a shared memory reference cannot have {len(ref)} bytes")
        pieces = []
        segment = self._segment
        for flag, start, length in _SHM_REF.iter_unpack(ref):
            view = (self._arena if flag < MAX_REFERENCES else segment)[start : start + length]
            max_size -= length
            if max_size < 0 or len(view) < length or flag >= len(segment) or not segment[flag]:
                raise BadMessage(
                    f"invalid shared memory reference: {length} bytes at offset {start}"
                )
            pieces.append(_Piece(view, segment, flag))
        return SharedBody(pieces, by_reference=flag < MAX_REFERENCES)

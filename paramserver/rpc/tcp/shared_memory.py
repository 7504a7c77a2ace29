"""Passes large bodies between local processes through shared memory.

Each end of a Unix connection creates a memfd segment for what it sends, and the other end maps it
through ``/proc/PID/fd/FD``. A frame then carries only the body's offset and length. The receiver
reads the body in place and marks it free. Bodies go through the socket if the segment is full, or
if the receiver cannot open it, as from another container.

Linux only. The kernel frees a segment when the last process unmaps it. Segments are sealed, so
neither end can shrink one while the other is reading.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import struct
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from paramserver.base import Floats
from paramserver.errors import BadMessage
from paramserver.rpc.receive_budget import RequestBody
from paramserver.rpc.requests import copy_bytes

SEGMENT_SIZE = 49 << 20
"""Size in bytes of the segment for a connection's requests; pages are allocated on demand."""
REPLY_SEGMENT_SIZE = 17 << 20
"""Size in bytes of the segment for a connection's replies.

It is smaller than `SEGMENT_SIZE` because replies gain less from shared memory. A reply is copied into
the segment and out again, which is as many copies as through the socket.
"""
MAX_PROCESS_SIZE = 1 << 30
"""Maximum bytes of shared memory that all connections of a process may allocate."""
MAX_RETAINED_SIZE = SEGMENT_SIZE // 8
"""Largest body, in bytes, that a receiver may retain in shared memory instead of copying it."""
BLOCK_SIZE = 128
"""The alignment of bodies in a segment, and the size of the header that precedes each body.

The header's first byte is 1 while the body is in use. The receiver sets it to 0 to free the body.
"""

_SHM_REF = struct.Struct("<QQ")
SHM_REF_SIZE = _SHM_REF.size

HAS_MEMFD = hasattr(os, "memfd_create") and hasattr(fcntl, "F_SEAL_SHRINK")
"""False on systems other than Linux, and in Python builds for old Linux versions."""
_SEALS = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL if HAS_MEMFD else 0


class ShmWriter:
    """The shared memory segment for outgoing bodies; ``descriptor`` is its file descriptor.

    Pages are allocated on demand, and kept until the writer is closed.
    """

    total_allocated: ClassVar[int] = 0
    descriptor = -1

    def __init__(self, size: int = SEGMENT_SIZE) -> None:
        """Create the segment; raise OSError if the system cannot provide it."""
        self.descriptor = os.memfd_create("paramserver", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        self._held: list[tuple[int, int]] = []
        self._allocated = 0
        try:
            os.ftruncate(self.descriptor, size)
            fcntl.fcntl(self.descriptor, fcntl.F_ADD_SEALS, _SEALS)
            self._memory = memoryview(mmap.mmap(self.descriptor, size))
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        self.close()

    def put(self, pieces: Sequence[memoryview], length: int) -> bytes | None:
        """Copy a body of ``length`` bytes into the segment, and return the reference to send instead.

        The result is None if the segment has no room for the body.
        """
        memory = self._memory
        held = self._held = [span for span in self._held if memory[span[0]]]
        needed = BLOCK_SIZE + -(-length // BLOCK_SIZE) * BLOCK_SIZE
        start = before = 0  # first fit: the gap's offset, and the number of bodies before it
        for first, end in held:
            if first - start >= needed:
                break
            start, before = end, before + 1
        if start + needed > len(memory) or not self._allocate(start + needed):
            return None
        to = start + BLOCK_SIZE
        for piece in pieces:
            copy_bytes(memory[to : to + len(piece)], piece)
            to += len(piece)
        memory[start] = 1
        held.insert(before, (start, start + needed))
        return _SHM_REF.pack(start, length)

    def _allocate(self, end: int) -> bool:
        """Allocate the segment's pages up to offset ``end``, and return False if that fails.

        Pages are allocated before they are written, because a failure during a write would raise
        SIGBUS.
        """
        more = end - self._allocated
        if more > 0:
            if self.descriptor < 0 or ShmWriter.total_allocated + more > MAX_PROCESS_SIZE:
                return False
            try:
                os.posix_fallocate(self.descriptor, self._allocated, more)
            except OSError:
                return False
            self._allocated = end
            ShmWriter.total_allocated += more
        return True

    def close(self) -> None:
        """Close the descriptor; the memory remains while any process has it mapped."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
            ShmWriter.total_allocated -= self._allocated


class SharedBody(RequestBody):
    """A body in the sender's shared memory; freed on `release` or garbage collection."""

    def __init__(self, memory: memoryview, start: int, length: int) -> None:
        self._memory: memoryview | None = memory
        self._start = start
        super().__init__(memory[start + BLOCK_SIZE : start + BLOCK_SIZE + length])

    def __del__(self) -> None:
        self.release()

    def retain_floats(self) -> Floats | None:
        """Return the body as a float32 array that stays valid after the request has ended.

        Returns None if the body exceeds `MAX_RETAINED_SIZE`, because keeping it would block too much of
        the shared memory segment.
        """
        if len(self.view) > MAX_RETAINED_SIZE:
            return None
        return np.asarray(_ArrayOwner(self))

    def release(self) -> None:
        """Mark the memory as free, so that the sender can reuse it."""
        if self._memory is not None:
            self._memory[self._start] = 0
            self._memory = None


class _ArrayOwner:
    """Exposes a body as a float32 array, and keeps the body alive while arrays refer to it."""

    def __init__(self, body: SharedBody) -> None:
        self._body = body
        whole: Floats = np.frombuffer(body.view, dtype=np.float32)
        self.__array_interface__ = {**whole.__array_interface__}


class ShmReader:
    """The mapping of the remote end's shared memory segment."""

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory

    @staticmethod
    def open(process: int, descriptor: int) -> ShmReader | None:
        """Map the segment with file ``descriptor`` in ``process``; return None on failure."""
        with contextlib.suppress(OSError, ValueError):
            opened = os.open(f"/proc/{process}/fd/{descriptor}", os.O_RDWR | os.O_CLOEXEC)
            try:
                if fcntl.fcntl(opened, fcntl.F_GET_SEALS) & _SEALS == _SEALS:
                    return ShmReader(memoryview(mmap.mmap(opened, 0)))
            finally:
                os.close(opened)
        return None

    def body(self, ref: memoryview, max_size: int) -> SharedBody:
        """Return the body that the packed reference ``ref`` points to.

        Raises:
            BadMessage: The reference is invalid, or the body exceeds ``max_size`` bytes.
        """
        start, length = _SHM_REF.unpack(ref)
        if (
            length > max_size
            or start + BLOCK_SIZE + length > len(self._memory)
            or not self._memory[start]
        ):
            raise BadMessage(f"invalid shared memory reference: {length} bytes at offset {start}")
        return SharedBody(self._memory, start, length)

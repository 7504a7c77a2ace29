"""Large bodies between processes of one machine: written to memory that both sides have mapped.

Each side of a Unix connection has such memory for what it sends, and offers it to the other, which
opens it by the kernel's name for it (``/proc/PID/fd/FD``). A body's frame says only where the body
lies. The receiver reads it there, and marks it free for the next ones. What finds no room goes through
the socket, as all does if the other side cannot open the memory: it may be in a container of its own.

Only Linux has such memory. The kernel frees it with the last process that has it. It is sealed: neither
side can shrink it under the other's hands.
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

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage
from paramserver.transport.receive_budget import ArrivedBody

SIZE = 128 << 20
"""Bytes of the memory for one direction of a connection, if it ever needs as many."""
MOST = 1 << 30
"""Bytes that all connections of a process may take for it."""
LASTING = SIZE // 16
"""The most bytes of a body that its receiver may keep."""
BLOCK = 128
"""Bytes before each body, of which the first is 1 while the body is held; bodies are aligned to it."""

_PLACE = struct.Struct("<QQ")
PLACE_SIZE = _PLACE.size

HAS_MEMORY = hasattr(os, "memfd_create") and hasattr(fcntl, "F_SEAL_SHRINK")
"""False on other systems than Linux, and in builds of Python for old ones."""
_SEALS = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL if HAS_MEMORY else 0


class ShmWriter:
    """Memory for the bodies that one side sends. ``descriptor`` is its number in this process.

    It takes room from the system as it is needed, and keeps that until it is closed.
    """

    all_taken: ClassVar[int] = 0
    descriptor = -1

    def __init__(self, size: int = SIZE) -> None:
        """Raise OSError if the system has no such memory."""
        self.descriptor = os.memfd_create("paramserver", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        self._held: list[tuple[int, int]] = []
        self._taken = 0
        try:
            os.ftruncate(self.descriptor, size)
            fcntl.fcntl(self.descriptor, fcntl.F_ADD_SEALS, _SEALS)
            self._memory = memoryview(mmap.mmap(self.descriptor, size))
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<ShmWriter with {len(self._held)} bodies>"

    def put(self, pieces: Sequence[memoryview], length: int) -> bytes | None:
        """Copy a body of ``length`` bytes, and return its place; None if there is no room."""
        memory = self._memory
        held = self._held = [one for one in self._held if memory[one[0]]]
        needed = BLOCK + -(-length // BLOCK) * BLOCK
        start = before = 0  # the first gap that is large enough, and the bodies before it
        for first, end in held:
            if first - start >= needed:
                break
            start, before = end, before + 1
        if start + needed > len(memory) or not self._take(start + needed):
            return None
        to = start + BLOCK
        for piece in pieces:
            memory[to : to + len(piece)] = piece
            to += len(piece)
        memory[start] = 1
        held.insert(before, (start, start + needed))
        return _PLACE.pack(start, length)

    def _take(self, end: int) -> bool:
        """Take room up to ``end``; return False if there is none: to write there would be fatal."""
        more = end - self._taken
        if more > 0:
            if self.descriptor < 0 or ShmWriter.all_taken + more > MOST:
                return False
            try:
                os.posix_fallocate(self.descriptor, self._taken, more)
            except OSError:
                return False
            self._taken = end
            ShmWriter.all_taken += more
        return True

    def close(self) -> None:
        """Take no more room; the memory stays for as long as anybody has it mapped."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
            ShmWriter.all_taken -= self._taken


class ShmRef:
    """What a frame has in place of its body: where that lies in the shared memory."""

    def __init__(self) -> None:
        self.views: Sequence[memoryview] = [memoryview(bytearray(PLACE_SIZE))]

    def release(self) -> None:
        """Do nothing: these bytes are no part of a budget."""


class SharedBody(ArrivedBody):
    """A body in the other side's memory. It is free once it is released, or nothing refers to it."""

    def __init__(self, memory: memoryview, start: int, length: int) -> None:
        self._memory: memoryview | None = memory
        self._start = start
        super().__init__(memory[start + BLOCK : start + BLOCK + length])

    def __repr__(self) -> str:
        return f"<SharedBody of {len(self.view)} bytes>"

    def __del__(self) -> None:
        self.release()

    def retain_floats(self) -> Floats | None:
        """Return the body as numbers if it is small: then others have room beside it."""
        if len(self.view) > LASTING:
            return None
        return np.asarray(_Numbers(self))

    def release(self) -> None:
        """Mark the memory free for the next bodies."""
        if self._memory is not None:
            self._memory[self._start] = 0
            self._memory = None


class _Numbers:
    """The float32 numbers of a body; numpy's arrays of them keep the body."""

    def __init__(self, body: SharedBody) -> None:
        self._body = body
        whole: Floats = np.frombuffer(body.view, dtype=np.float32)
        self.__array_interface__ = {**whole.__array_interface__}


class ShmReader:
    """The memory that the other side writes its bodies to."""

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory

    def __repr__(self) -> str:
        return f"<ShmReader of {len(self._memory)} bytes>"

    @staticmethod
    def open(process: int, descriptor: int) -> ShmReader | None:
        """Open the memory that a process has under a descriptor; None if this one cannot."""
        with contextlib.suppress(OSError, ValueError):
            opened = os.open(f"/proc/{process}/fd/{descriptor}", os.O_RDWR | os.O_CLOEXEC)
            try:
                if fcntl.fcntl(opened, fcntl.F_GET_SEALS) & _SEALS == _SEALS:
                    return ShmReader(memoryview(mmap.mmap(opened, 0)))
            finally:
                os.close(opened)
        return None

    def body(self, place: memoryview, most: int) -> SharedBody:
        """Return the body at a place.

        Raises:
            BadMessage: there is none, or it has more than ``most`` bytes.
        """
        start, length = _PLACE.unpack(place)
        if length > most or start + BLOCK + length > len(self._memory) or not self._memory[start]:
            raise BadMessage(f"no body of {length} bytes lies at {start} of the shared memory")
        return SharedBody(self._memory, start, length)

"""Allocates arrays that other processes on this machine can read in place.

A process has one arena: a sparse memfd that is as large as the machine's memory, of which only the
allocated arrays have pages. If a frame's body is in the arena, `paramserver.rpc.tcp.shared_memory`
passes it by reference instead of copying it. The sender then refers to the array until the receiver has
released it, or has died. So one rule covers readers in this process and in others: an array must not be
overwritten while anybody else refers to it.

The memory outlives this process for as long as a receiver has it mapped.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
import threading
import weakref
from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats, address_of, aligned
from paramserver.operating_system import (
    HAS_MEMFD,
    allocate_pages,
    create_memfd,
    free_pages,
    physical_memory,
)

MIN_SHARED_SIZE = 1 << 15
"""The size, in elements, of the smallest array that is allocated in the arena (128 KiB)."""


class Arena:
    """Allocates arrays in shared memory, so that peers on this host can read them without a copy.

    The memory file behind them is created on first use. This class is thread-safe.
    """

    def __init__(self) -> None:
        self.descriptor = -1
        self._address = self._end = 0
        self._unused: dict[int, list[int]] = {}  # the offsets of ranges without pages, by length
        self._lock = threading.Lock()

    def allocate(self, size: int) -> Floats:
        """Return an uninitialized, aligned array of ``size`` elements, in the arena if possible.

        A small array is in private memory. So is every array of a process whose address space is
        limited, because the arena would use that up.
        """
        is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
        if HAS_MEMFD and size >= MIN_SHARED_SIZE and not is_limited:
            with self._lock, contextlib.suppress(OSError):
                return self._allocate(size)
        return aligned(size)

    def _allocate(self, size: int) -> Floats:
        if self.descriptor < 0:
            self.descriptor, self._memory = create_memfd("arena", physical_memory())
            self._address = address_of(memoryview(self._memory))
            self._process = os.getpid()
        length = -(-4 * size // mmap.PAGESIZE) * mmap.PAGESIZE
        unused = self._unused.setdefault(length, [])
        start = unused[-1] if unused else self._end
        # A failure to allocate a page during a write would raise SIGBUS. The seals make this call fail
        # beyond the end of the file.
        allocate_pages(self.descriptor, start, length)
        if start == self._end:
            self._end += length
        else:
            unused.remove(start)
        array: Floats = np.frombuffer(self._memory, np.float32, size, start)
        # Nothing is freed at exit, because a backup may go on using the arrays that it refers to.
        weakref.finalize(array, self._free, start, length).atexit = False
        return array

    def _free(self, start: int, length: int) -> None:
        if os.getpid() == self._process:  # a forked child shares the pages, but does not own them
            free_pages(self._memory, start, length)
            self._unused[length].append(start)

    def offsets(self, pieces: Sequence[memoryview]) -> list[int]:
        """Return each buffer's byte offset in the shared memory, or [] if any lies outside it."""
        found = []
        for piece in pieces:
            offset = address_of(piece) - self._address if piece and not piece.readonly else -1
            if not 0 <= offset < self._end:
                return []
            found.append(offset)
        return found


ARENA = Arena()

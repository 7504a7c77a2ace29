"""Where a worker receives the totals of a collective, and which chunks it has in flight. No I/O.

A worker has only a *window* of chunks in flight: it sends another one when a total has arrived. That
keeps the queue of a slow link short, and bounds the sums that are open in the reducers.

A worker has one buffer of bounded size. The totals of a small collective arrive there, and stay until
the next collective, in case a new reducer needs them. A large collective passes through the buffer. A
total that has arrived completely replaces the worker's own part, which is needed only until then.

Chunks enter the window as their arrays become ready, and that order may differ between workers. For
example, A fills its window with chunks 2 and 3, and B with 4 and 5, and neither pair can close. So the
first chunk that a worker lacks is always in its window. Chunk 1 closes, then chunk 2, and so on.
"""

from __future__ import annotations

import heapq

import numpy as np

from nodes.frameworks.member.layout import ChunkLayout
from paramserver.base import Floats, aligned
from paramserver.rpc import Buffer
from paramserver.shard import STORAGE_TYPES, Elements

WINDOW_SIZE = 1 << 24
"""The most elements of a collective that a worker has in flight (64 MiB of float32)."""


def buffer_size(elements: int) -> int:
    """Return the size of the float32 buffer that a collective with this many elements needs."""
    return min(elements, WINDOW_SIZE)


def bytes_of(array: Elements) -> memoryview:
    """Return a view of a contiguous array's bytes."""
    return array.view(np.uint8).data


class TotalWindow:
    """The totals of one collective that a worker has received, and the room for the next ones.

    Args:
        layout: The collective's chunks.
        buffer: The worker's buffer.
        limit: The most chunks of elements in the window.
        is_decoded: False if the totals stay in a codec's format, and so need no buffer.

    Attributes:
        is_large: True if the totals do not fit in the buffer together.
        held: For each chunk whose total has arrived, the body that restores it; empty for zeros.
        first_lacking: The first chunk of elements that is not in `held`, or the number of chunks.
    """

    def __init__(
        self, layout: ChunkLayout, buffer: Floats, limit: int, *, is_decoded: bool = True
    ) -> None:
        self._layout = layout
        self._buffer = buffer
        sizes = [len(chunk) for chunk in layout.chunks]
        self.is_large = is_decoded and sum(sizes) > WINDOW_SIZE
        self.held: dict[int, list[Buffer]] = {}
        self.first_lacking = 1
        self._arrays: dict[int, Elements] = {}  # of a large collective
        self._ready: list[int] = []  # a heap of the chunks that wait for a slot
        self._slots: dict[int, int] = {}  # the position of each chunk in the window
        self._slot_size = max(sizes)
        if self.is_large:
            limit = min(limit, WINDOW_SIZE // self._slot_size)
        self._free = [*range(limit)]

    def __contains__(self, chunk: int) -> bool:
        """Return True if the worker may now send a chunk, and wait for its total."""
        return chunk not in self.held and (not chunk or chunk in self._slots)

    @property
    def has_arrays(self) -> bool:
        """True once all chunks of elements have arrived."""
        return self.first_lacking == len(self._layout.chunks)

    def offer(self, index: int, array: Elements) -> None:
        """Let the total of array ``index`` overwrite ``array``, which this worker has sent."""
        if array.flags.writeable and array.dtype == STORAGE_TYPES[self._layout.array_types[index]]:
            self._arrays.setdefault(index, array)

    def enqueue(self, chunk: int) -> None:
        """Let a chunk enter the window when there is room, because this worker's sums are ready."""
        if chunk not in self:
            heapq.heappush(self._ready, chunk)

    def advance(self) -> list[int]:
        """Fill the window, and return the chunks that have entered it."""
        if not self.has_arrays:
            self.enqueue(self.first_lacking)
        entered = []
        while self._free and self._ready:
            chunk = heapq.heappop(self._ready)
            if chunk not in self.held and chunk not in self._slots:
                self._slots[chunk] = self._free.pop()
                entered.append(chunk)
        return entered

    def room(self, chunk: int) -> Elements:
        """Return the memory that receives the total of a chunk of elements in the window."""
        span = self._layout.chunks[chunk]
        dtype = STORAGE_TYPES[self._layout.chunk_types[chunk]]
        if self.is_large:
            return self._buffer[self._slots[chunk] * self._slot_size :].view(dtype)[: len(span)]
        # The 16-bit elements come first, so views of different types do not overlap.
        return self._buffer.view(dtype)[span.start : span.stop]

    def store(self, chunk: int, total: Buffer, *, is_lossy: bool) -> None:
        """Record that a chunk's total has arrived. Its elements must already be in `room`.

        ``total`` has its bytes, which are a codec's if ``is_lossy``. It is empty if the total is zero.
        """
        self.held[chunk] = [total] if total else []
        if chunk and total and self.is_large:
            pieces = self._move(chunk)
            if not is_lossy:
                self.held[chunk] = pieces
        if chunk:
            self._free.append(self._slots.pop(chunk))
        while self.first_lacking in self.held:
            self.first_lacking += 1

    def _move(self, chunk: int) -> list[Buffer]:
        """Copy a chunk's total from the buffer into the result arrays, and return views of the copy."""
        rest = self.room(chunk)
        pieces: list[Buffer] = []
        for index, start, stop in self._layout.pieces[chunk]:
            if index not in self._arrays:
                size = len(self._layout.arrays[index])
                words = -(-size * rest.itemsize // 4)
                self._arrays[index] = aligned(words).view(rest.dtype)[:size]
            piece = self._arrays[index][start:stop]
            piece[:] = rest[: piece.size]
            rest = rest[piece.size :]
            pieces.append(bytes_of(piece))
        return pieces

    def take_arrays(self) -> list[Elements | None]:
        """Return the total of each array, or None for zeros, once all chunks have arrived."""
        layout = self._layout
        views = {name: self._buffer.view(dtype) for name, dtype in STORAGE_TYPES.items()}
        arrays: list[Elements | None] = []
        for index, span in enumerate(layout.arrays):
            if not len(span) or not all(self.held[chunk] for chunk in layout.chunks_of[index]):
                arrays.append(None)
            elif self.is_large:
                arrays.append(self._arrays[index])
            else:
                arrays.append(views[layout.array_types[index]][span.start : span.stop])
        self._arrays = {}
        if self.is_large:  # chunk 0 has closed, so every member has the others
            self.held = {0: self.held[0]}
        return arrays

"""The order in which an epoch visits the training rows.

The blocks are permuted, and then the rows within each window of a few consecutive blocks. As the
writer made every block a random sample of all rows, so is every minibatch. Reading is sequential,
and the rows at any position are found without computing those before it.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.encoded import offsets
from nodes.run import BLOCK_ORDER_STREAM, EPOCH_STREAM, sample_with_replacement, shuffle

MIN_WINDOW_ROWS = 2048
MAX_WINDOW_BLOCKS = 16
"""Blocks with few rows, such as large images, are mixed, so that minibatches differ by epoch."""
PREFETCH_BLOCKS = 16
"""Blocks to read ahead. More are requested when half are used: each request starts a thread."""
SAMPLED_WINDOW_ROWS = 1 << 14

Indices = npt.NDArray[np.int64]


class EpochOrder:
    """One epoch's order of the training rows; a function of the arguments alone.

    Args:
        seed: The run's seed.
        epoch: The epoch.
        sizes: The number of rows in each block.
        samples: If set, draw this many rows with replacement instead of permuting them.
    """

    def __init__(
        self, seed: int, epoch: int, sizes: Sequence[int], samples: int | None = None
    ) -> None:
        self._seed, self._epoch, self._samples = seed, epoch, samples
        self._first_rows = offsets(np.array(sizes))
        self._blocks = np.zeros(1, np.int64)
        if len(sizes) > 1:
            self._blocks = shuffle(seed, BLOCK_ORDER_STREAM, epoch, len(sizes))
        self._width = min(math.ceil(MIN_WINDOW_ROWS * len(sizes) / sum(sizes)), MAX_WINDOW_BLOCKS)
        starts = offsets(np.array(sizes)[self._blocks])
        self._starts = [*starts[: -1 : self._width].tolist(), int(starts[-1])]
        if samples is not None:
            self._starts = [*range(0, samples, SAMPLED_WINDOW_ROWS), samples]
        self._current: tuple[int, Indices] = (-1, np.zeros(0, np.int64))
        self._announced = range(0)  # the windows whose blocks were requested, with enough to follow

    def rows(self, start: int, stop: int) -> Indices:
        """Return the row indices at the positions ``[start, stop)``.

        Raises:
            IndexError: A position is beyond the epoch.
        """
        if not 0 <= start <= stop <= self._starts[-1]:
            raise IndexError(
                f"positions {start} to {stop} are not in an epoch of {self._starts[-1]}"
            )
        window, rows = self._current
        if window >= 0 and (first := self._starts[window]) <= start and stop <= first + len(rows):
            return rows[start - first : stop - first]
        parts = list(self._parts(start, stop))
        return parts[0] if len(parts) == 1 else np.concatenate([np.zeros(0, np.int64), *parts])

    def take_blocks_ahead(self) -> list[int]:
        """Return the blocks to prefetch, if any are due: the window's own, and some that follow."""
        window = self._current[0]
        if self._samples is not None or window in self._announced:
            return []
        self._announced = range(window, window + max(PREFETCH_BLOCKS // 2 // self._width, 1))
        first = window * self._width
        return list(self._blocks[first : first + self._width + max(self._width, PREFETCH_BLOCKS)])

    def _parts(self, start: int, stop: int) -> Iterator[Indices]:
        while start < stop:
            window = bisect.bisect_right(self._starts, start) - 1
            if window != self._current[0]:
                self._current = window, self._window_rows(window)
            first, end = self._starts[window], min(stop, self._starts[window + 1])
            yield self._current[1][start - first : end - first]
            start = end

    def _window_rows(self, window: int) -> Indices:
        count = self._starts[window + 1] - self._starts[window]
        index, first_rows = self._epoch + (window << 32), self._first_rows
        if self._samples is not None:
            return sample_with_replacement(self._seed, index, count, int(first_rows[-1]))
        blocks = self._blocks[window * self._width : (window + 1) * self._width]
        rows = np.concatenate([np.arange(first_rows[b], first_rows[b + 1]) for b in blocks])
        return rows[shuffle(self._seed, EPOCH_STREAM, index, count)]

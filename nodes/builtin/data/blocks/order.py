"""The order in which an epoch visits the training rows.

An epoch permutes the blocks, groups consecutive blocks into windows, and permutes the rows within each
window. The writer made every block a random sample of all rows, so every minibatch is a random sample
too, although the blocks are read one after the other.

Invariant: the row at a position depends only on the seed, the epoch and the sizes of the blocks, and
the positions of an epoch map one-to-one to the rows. The scheduler hands out ranges of positions, and
each worker computes the rows of its range without computing the earlier windows. As long as every
position is trained once, so is every example, however many workers there are and whichever of them
fail. If each worker shuffled with a generator of its own, a range that moved to another worker would
repeat some examples and omit others.

For example, take three blocks of 3,000 rows, so that each window is one block, and suppose that epoch
4 permutes them to (2, 0, 1). Positions 3,000 to 5,999 are then a permutation of block 0. Worker A gets
positions 3,100 to 3,163, shuffles only that window, and takes its entries 100 to 163. If A dies,
worker B gets the same positions and computes the same 64 rows.

Text is the exception: its examples are drawn with replacement, though just as reproducibly.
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
"""The most blocks whose rows are shuffled together.

If a block has few rows, as with large images, shuffling it alone would give nearly the same minibatches
in every epoch.
"""
PREFETCH_BLOCKS = 16
"""The number of blocks to read ahead.

Each request starts a thread, so more blocks are requested only after half of them were used.
"""
SAMPLED_WINDOW_ROWS = 1 << 14

Indices = npt.NDArray[np.int64]


class EpochOrder:
    """The order of the training rows in one epoch, which depends only on the arguments.

    Args:
        seed: The run's seed.
        epoch: The epoch.
        sizes: The number of rows in each block.
        samples: If set, draw this many rows with replacement instead of permuting them.
    """

    def __init__(
        self, seed: int, epoch: int, sizes: Sequence[int], samples: int | None = None
    ) -> None:
        self._seed = seed
        self._epoch = epoch
        self._samples = samples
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
        """Return the indices of the blocks that the epoch reads now and next, to prefetch them.

        The result is empty if an earlier call already returned enough of the upcoming blocks.
        """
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
            first = self._starts[window]
            end = min(stop, self._starts[window + 1])
            yield self._current[1][start - first : end - first]
            start = end

    def _window_rows(self, window: int) -> Indices:
        count = self._starts[window + 1] - self._starts[window]
        index = self._epoch + (window << 32)
        first_rows = self._first_rows
        if self._samples is not None:
            return sample_with_replacement(self._seed, index, count, int(first_rows[-1]))
        blocks = self._blocks[window * self._width : (window + 1) * self._width]
        rows: npt.NDArray[np.int64] = np.concatenate(
            [np.arange(first_rows[b], first_rows[b + 1]) for b in blocks]
        )
        return rows[shuffle(self._seed, EPOCH_STREAM, index, count)]

"""Reads the rows of one split from its blocks."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.block import Block
from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.blocks.store import BlockStore
from nodes.builtin.data.encoded import Features, IdBatch, Labels
from paramserver.base import Doubles, Floats

READ_AHEAD = 2
"""The number of blocks to prefetch when rows are read in order."""
MIN_RUN_ROWS = 256
"""If the block changes more often than once in this many rows, the rows are first grouped by block."""


class Split:
    """The training, validation or test rows of a dataset; ``len(split)`` is their number.

    Reading raises `DataError` if a block is missing or damaged and cannot be fetched.

    If the dataset has sample weights, the methods that copy rows write them to ``w`` [rows]. They are
    scaled to a mean of 1 over the whole split, and not over a minibatch. A sum over any division of
    the rows among workers, divided by the number of rows, is therefore the weighted mean.

    Attributes:
        blocks: Its blocks.
        scale: The factor that is applied to the stored dense features.
        weighted: True if its rows have sample weights.
    """

    def __init__(self, store: BlockStore, name: SplitName) -> None:
        self._store = store
        self._manifest = store.manifest
        self._schema = store.manifest.data_schema
        self._info = store.manifest.splits[name]
        self.blocks = self._info.blocks
        self.scale = 1.0 if self._manifest.dtype == "float32" else self._schema.transform.scale
        self._starts = [0, *itertools.accumulate(block.rows for block in self.blocks)]
        self._recent: tuple[int, Block | None] = 0, None
        self.weighted = bool(self._info.weights)
        self._writes_weights = self._manifest.weighted
        self._mean_weight = np.float64(sum(self._info.weights) / max(len(self), 1))

    def __len__(self) -> int:
        return self._starts[-1]

    def class_counts(self) -> npt.NDArray[np.int64]:
        """Return the number of rows of each class, without reading them."""
        return np.array(self._info.class_counts, np.int64)

    def class_totals(self) -> Doubles:
        """Return each class's sum of sample weights, or its number of rows if there are none."""
        return np.array(self._info.weights or self._info.class_counts, np.float64)

    def weights(self) -> Floats:
        """Read all sample weights into memory, as they were given. The split must have some."""
        parts = (rows.x.weights for rows in self._range(0, len(self)))
        return np.concatenate([part for part in parts if part is not None])

    def buffers(self, rows: int) -> tuple[Floats, Labels]:
        """Allocate zeroed arrays for the features and labels of ``rows`` examples."""
        return np.zeros((rows, self._schema.features), np.float32), self._label_buffer(rows)

    def read(
        self, start: int, stop: int, x: Floats, y: npt.NDArray[Any], w: Floats | None = None
    ) -> IdBatch | None:
        """Copy the preprocessed rows ``[start, stop)`` into ``x``, and their labels into ``y``.

        Returns:
            The ids of those rows, if the data has ids.
        """
        if not 0 <= start <= stop <= len(self):
            raise IndexError(f"rows {start} to {stop} are not in a split of {len(self)}")
        return self._decode_all(self._range(start, stop), x, y, w)

    def gather(
        self,
        indices: npt.NDArray[np.int64],
        x: Floats,
        y: npt.NDArray[Any],
        w: Floats | None = None,
    ) -> IdBatch | None:
        """Copy the preprocessed rows ``indices`` into ``x``, and their labels into ``y``.

        Returns:
            The ids of those rows, if the data has ids.

        Raises:
            IndexError: An index is out of range.
        """
        if not len(indices):
            return self._decode_all([], x, y, w)
        first, block = self._recent
        if block is not None:  # consecutive minibatches mostly come from one block
            local = np.subtract(indices, first, dtype=np.int64)
            unsigned = local.view(np.uint64)  # negative indices become huge
            if unsigned[unsigned.argmax()] < len(block):
                return self._decode(block[local], x, y, w)
        low = int(indices.min())
        high = int(indices.max())
        if low < 0 or high >= len(self):
            raise IndexError(f"row {low if low < 0 else high} is not in a split of {len(self)}")
        number = bisect.bisect_right(self._starts, low) - 1
        if high < self._starts[number + 1]:
            first = self._starts[number]
            block = self._block(number)
            self._recent = (first, block)
            return self._decode(block[indices - first], x, y, w)
        numbers = np.searchsorted(self._starts, indices, side="right") - 1
        cuts = np.flatnonzero(np.diff(numbers)) + 1
        if len(cuts) <= max(len(indices) // MIN_RUN_ROWS, 1):
            # The end of one block and the start of the next need no reordering, which costs more.
            runs = zip(numbers[[0, *cuts]].tolist(), np.split(indices, cuts), strict=True)
            return self._decode_all((self._block(n)[i - self._starts[n]] for n, i in runs), x, y, w)
        order = np.argsort(numbers, kind="stable")
        parts = []
        for positions in np.split(order, np.flatnonzero(np.diff(numbers[order])) + 1):
            number = int(numbers[positions[0]])
            parts.append(self._block(number)[indices[positions] - self._starts[number]])
        inverse = np.argsort(order)
        ids = self._decode_all(parts, x, y, w) if self._schema.ids else None
        if ids is None:
            return self._decode(Block.concatenate(parts)[inverse], x, y, w)
        x[...] = x[inverse]
        y[...] = y[inverse]
        if w is not None:
            w[...] = w[inverse]
        return ids[inverse]

    def features(self, stop: int | None = None) -> Features:
        """Read the first ``stop`` rows, or all, into memory as dense features, without ids.

        Returns:
            [rows, features], either float32 and preprocessed, or integers that are not yet
            multiplied by `scale`.
        """
        count = len(self) if stop is None else min(stop, len(self))
        if self._manifest.sparse_width:
            parts = [rows.x.to_dense() for rows in self._range(0, count)]
        else:
            parts = [rows.x.dense for rows in self._range(0, count)]
        return np.concatenate([np.zeros((0, self._schema.features), self._manifest.dtype), *parts])

    def labels(self) -> Labels:
        """Read all labels, or all targets as the model sees them, into memory."""
        y = self._label_buffer(len(self))
        done = 0
        for rows in self._range(0, len(self)):
            x = rows.features(self._schema.transform) if self._manifest.reconstruct else None
            self._decode_labels(rows, x, y[done : done + len(rows)])
            done += len(rows)
        return y

    def _label_buffer(self, rows: int) -> Labels:
        schema = self._schema
        if schema.task != "classification":
            return np.zeros((rows, schema.outputs), np.float32)
        return np.zeros(rows if schema.positions == 1 else (rows, schema.positions), np.int32)

    def _block(self, number: int) -> Block:
        return self._store.block(self.blocks[number])

    def _range(self, start: int, stop: int) -> Iterator[Block]:
        """Yield the stored rows ``[start, stop)``, block by block."""
        while start < stop:
            number = bisect.bisect_right(self._starts, start) - 1
            first = self._starts[number]
            end = min(stop, self._starts[number + 1])
            if start == first and (ahead := self.blocks[number + 1 : number + 1 + READ_AHEAD]):
                self._store.prefetch(ahead)
            yield self._block(number)[start - first : end - first]
            start = end

    def _decode(
        self, rows: Block, x: Floats, y: npt.NDArray[Any], w: Floats | None
    ) -> IdBatch | None:
        if self._writes_weights and w is not None:
            w[...] = 1 if rows.x.weights is None else rows.x.weights / self._mean_weight
        self._decode_labels(rows, rows.features(self._schema.transform, x), y)
        return rows.id_batch()

    def _decode_all(
        self, parts: Iterable[Block], x: Floats, y: npt.NDArray[Any], w: Floats | None
    ) -> IdBatch | None:
        done = 0
        batches = []
        for rows in parts:
            span = slice(done, done + len(rows))
            done = span.stop
            ids = self._decode(rows, x[span], y[span], None if w is None else w[span])
            if ids is not None:
                batches.append(ids)
        return None if self._schema.ids is None else IdBatch.concatenate(batches)

    def _decode_labels(self, rows: Block, x: Floats | None, y: npt.NDArray[Any]) -> None:
        if self._manifest.reconstruct:
            y[...] = x
        elif self._schema.target is not None:
            y[...] = self._schema.target.apply(rows.y)
        else:
            y[...] = rows.y.reshape(y.shape)

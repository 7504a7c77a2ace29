"""An external shuffle: puts any number of rows into a random order in bounded memory.

Like an external merge sort, it first writes shuffled runs to disk. Each group of the output then takes
an equal share of every run, so it is a stratified sample of the whole input, however the input was
sorted. The runs shrink as they are read, so the shuffle needs no more disk space than its result.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.block import Block
from nodes.builtin.data.encoded import Encoded, Sparse, offsets
from nodes.run import SCATTER_STREAM, shuffle

PIECE_BYTES = 2 << 20
"""The size of the pieces in which a shuffled chunk of rows (a `_Run`) is written.

Allocating memory for a shuffled copy of the whole run would cost more than the copying itself.
"""


class RowBuffer:
    """Regroups rows into parts of about ``size`` bytes, whatever batches they arrive in."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._parts: list[Block] = []
        self._bytes = 0

    def add(self, rows: Block) -> Iterator[Block]:
        """Add rows to the buffer, and yield a block each time that the buffer is full."""
        while self._bytes + rows.nbytes >= self._size:
            count = _rows_to_reach(rows, self._size - self._bytes)
            self._parts.append(rows[:count])
            rows = rows[count:]
            yield from self.drain()
        if len(rows):
            self._parts.append(rows)
            self._bytes += rows.nbytes

    def drain(self) -> Iterator[Block]:
        """Yield the remaining rows as one part, if there are any."""
        if self._parts:
            yield self._take_all()

    def _take_all(self) -> Block:
        parts = self._parts
        self._parts = []
        self._bytes = 0
        return Block.concatenate(parts)


def _rows_to_reach(rows: Block, size: int) -> int:
    """Return the least number of leading rows that have at least ``size`` bytes."""
    if rows.x.sparse is None:
        return math.ceil(size / (rows.nbytes // len(rows)))
    entries = rows.x.sparse.indptr.astype(np.int64)
    fixed = (rows.nbytes - 8 * int(entries[-1])) // len(rows)
    return int(np.searchsorted(8 * entries + fixed * np.arange(len(entries)), size))


class Scatter:
    """Shuffles rows through files in ``directory``, holding a few times ``run_bytes`` in memory.

    The order depends only on the sequence of the rows.

    Attributes:
        rows: The number of rows that were added.
    """

    def __init__(self, directory: Path, run_bytes: int) -> None:
        self.rows = 0
        self._directory = directory
        self._buffer = RowBuffer(run_bytes)
        self._runs: list[_Run] = []

    def add(self, rows: Block) -> None:
        """Add rows to be shuffled. They are written to temporary files, which may raise `OSError`."""
        self.rows += len(rows)
        for run in self._buffer.add(rows):
            self._spill(run)

    def groups(self) -> Iterator[tuple[Block, npt.NDArray[np.int64]]]:
        """Yield all added rows in groups that fit in memory, each with a random permutation.

        The caller must apply the permutation to the group's rows to complete the shuffle.
        """
        if not self._runs:
            for rows in self._buffer.drain():
                yield rows, shuffle(0, SCATTER_STREAM, 0, len(rows))
            return
        for rest in self._buffer.drain():
            self._spill(rest)
        count = len(self._runs)
        for group in reversed(range(count)):
            # Each run rounds differently. Otherwise all runs with few rows would fill the same groups.
            keep = [(run.rows * group + number) // count for number, run in enumerate(self._runs)]
            rows = _Run.pop(self._runs, keep)
            if len(rows):
                yield rows, shuffle(0, SCATTER_STREAM, count + group, len(rows))

    def _spill(self, rows: Block) -> None:
        number = len(self._runs)
        order = shuffle(0, SCATTER_STREAM, number, len(rows))
        self._runs.append(_Run(self._directory / f"run-{number}", rows, order))


class _Run:
    """A shuffled chunk of rows in temporary files, like a run of an external merge sort.

    Rows are read from the end, so that the files can shrink as they are read.
    """

    def __init__(self, path: Path, rows: Block, order: npt.NDArray[np.int64]) -> None:
        self.rows = self._left = len(rows)
        self._width = None if rows.x.sparse is None else rows.x.sparse.width
        self._stacks = {name: _Stack(path.with_suffix(f".{name}"), a) for name, a in _arrays(rows)}
        for indices in np.array_split(order, math.ceil(rows.nbytes / PIECE_BYTES)):
            for name, array in _arrays(rows[indices]):
                self._stacks[name].push(array)

    @staticmethod
    def pop(runs: Sequence[_Run], keep: Sequence[int]) -> Block:
        """Remove the last rows of several shuffled chunks, and return those rows as one block.

        ``keep[i]`` rows remain in ``runs[i]``.
        """
        counts = [run._left - left for run, left in zip(runs, keep, strict=True)]
        for run, left in zip(runs, keep, strict=True):
            run._left = left

        def pop(name: str, sizes: Sequence[int]) -> npt.NDArray[Any]:
            return _Stack.pop([run._stacks[name] for run in runs], sizes)

        sparse = None
        if "lengths" in runs[0]._stacks:
            indptr = offsets(pop("lengths", counts))
            entries = np.diff(indptr[offsets(np.array(counts))]).tolist()
            sparse = Sparse(indptr, pop("indices", entries), pop("values", entries), runs[0]._width)
        weights = pop("weights", counts) if "weights" in runs[0]._stacks else None
        return Block(Encoded(pop("dense", counts), sparse, weights), pop("labels", counts))


def _arrays(rows: Block) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    """Yield the names and the arrays in which a `_Run` stores some rows."""
    yield "dense", rows.x.dense
    yield "labels", rows.y
    if rows.x.weights is not None:
        yield "weights", rows.x.weights
    if rows.x.sparse is not None:
        yield "lengths", np.diff(rows.x.sparse.indptr)
        yield "indices", rows.x.sparse.indices
        yield "values", rows.x.sparse.values


class _Stack:
    """An array in a file that shrinks as its last rows are taken."""

    def __init__(self, path: Path, like: npt.NDArray[Any]) -> None:
        self._path = path
        self._dtype = like.dtype
        self._shape = like.shape[1:]
        self._size = 0

    def push(self, rows: npt.NDArray[Any]) -> None:
        with self._path.open("ab") as file:
            array = np.ascontiguousarray(rows, self._dtype)
            self._size += file.write(array.reshape(-1).view(np.uint8).data)

    @staticmethod
    def pop(stacks: Sequence[_Stack], counts: Sequence[int]) -> npt.NDArray[Any]:
        """Remove the last ``counts`` rows of each stack, and return them as one array."""
        array = np.empty((sum(counts), *stacks[0]._shape), stacks[0]._dtype)
        for stack, part in zip(
            stacks, np.split(array, offsets(np.array(counts))[1:-1]), strict=True
        ):
            if part.nbytes:
                stack._read_tail(part.reshape(-1).view(np.uint8).data)
        return array

    def _read_tail(self, out: memoryview) -> None:
        self._size -= len(out)
        with self._path.open("r+b") as file:
            file.seek(self._size)
            if file.readinto(out) != len(out):
                raise OSError(f"{self._path.name} was truncated")
            file.truncate(self._size)

"""Gathers the next training examples on another core, while the device computes the current ones.

A small model computes on one core, and spends a fifth of a step on gathering its minibatch. Like an
operating system's read-ahead, this module notices that a worker reads consecutive positions, as a lone
peer does, and then gathers large chunks in a thread. NumPy releases the GIL for most of that time.

An example depends only on its epoch and its position, so reading ahead never changes a result.
"""

from __future__ import annotations

import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Dataset
from paramserver.base import Span

MAX_CHUNK_ROWS = 8192
"""The most examples in a chunk that is read ahead."""
MAX_CHUNK_BYTES = 32 << 20
"""The maximum size of a chunk. Two chunks exist at a time."""
MIN_READS_PER_CHUNK = 16
"""The fewest minibatches that a chunk must hold for reading ahead to be used.

With fewer, passing the GIL between the threads costs more time than the second thread saves.
"""
MIN_TIME_SHARE = 0.03
"""The share of a worker's time that loading examples must take before reading ahead starts.

Below it, the gain is not worth the memory for the chunks.
"""

Arrays = tuple[npt.NDArray[Any], npt.NDArray[Any], npt.NDArray[Any]]
"""The features, labels and sample weights of some examples, as in `Dataset.minibatch`."""


class _Chunk(NamedTuple):
    """The examples at the positions ``[start, stop)`` of an epoch, which the thread gathers."""

    epoch: int
    start: int
    stop: int
    arrays: Arrays
    gathered: Future[Any]

    def wait(self) -> bool:
        """Wait until the background thread has loaded this chunk, and return True if it succeeded.

        The wait is bounded, because each fetch of a block has a timeout.

        After a failure, the reader gathers the examples itself, and raises the error then.
        """
        return self.gathered.exception() is None


class ReadAhead:
    """Prefetches consecutive training minibatches on another thread, while the device computes.

    The ``dataset`` must have no ids. ``seed`` determines the order of its examples.
    """

    def __init__(self, dataset: Dataset, seed: int) -> None:
        self._dataset = dataset
        self._seed = seed
        self._thread_dataset = replace(dataset)  # a dataset's cached order is not thread-safe
        # The thread starts with the first chunk, and ends when this object is collected.
        self._thread = ThreadPoolExecutor(1, "read-ahead")
        self._examples = dataset.examples
        row_bytes = sum(array.nbytes for array in dataset.buffers(1))
        self._chunk_rows = min(MAX_CHUNK_ROWS, MAX_CHUNK_BYTES // row_bytes, self._examples)
        self._expected: tuple[int, int] | None = None  # the epoch and position after the last read
        self._current: _Chunk | None = None
        self._next: _Chunk | None = None
        self._start_measuring()

    def read(self, epoch: int, span: Span, out: Arrays) -> None:
        """Copy the examples at the positions ``span`` of an epoch, as `Dataset.minibatch` does."""
        is_consecutive = (epoch, span.start) == self._expected and span.stop <= self._examples
        self._expected = self._wrap(epoch, span.stop)
        if self._next is not None:
            if is_consecutive and self._copy(epoch, span, out):
                return
            self._next.wait()
            self._current = self._next = None
            is_consecutive = False
        started = time.perf_counter()
        self._dataset.minibatch(self._seed, epoch, span.start, span.stop, *out)
        if not is_consecutive or len(span) * MIN_READS_PER_CHUNK > self._chunk_rows:
            self._start_measuring()
            return
        now = time.perf_counter()
        self._measured_rows += len(span)
        self._gathering_seconds += now - started
        if self._measured_rows >= self._chunk_rows:
            if self._gathering_seconds >= MIN_TIME_SHARE * (now - self._measuring_since):
                self._next = self._gather(*self._expected, reused=None)
            self._start_measuring()

    def _start_measuring(self) -> None:
        self._measuring_since = time.perf_counter()
        self._measured_rows = 0
        self._gathering_seconds = 0.0

    def _wrap(self, epoch: int, position: int) -> tuple[int, int]:
        return (epoch, position) if position < self._examples else (epoch + 1, 0)

    def _gather(self, epoch: int, start: int, reused: _Chunk | None) -> _Chunk:
        """Start to load a chunk in the background, in the arrays of ``reused`` if it is given."""
        if reused is not None:
            arrays = reused.arrays
        else:
            arrays = *self._dataset.buffers(self._chunk_rows), np.ones(self._chunk_rows, np.float32)
        stop = min(start + self._chunk_rows, self._examples)
        x, y, w = (array[: stop - start] for array in arrays)
        gather = self._thread_dataset.minibatch
        gathered = self._thread.submit(gather, self._seed, epoch, start, stop, x, y, w)
        return _Chunk(epoch, start, stop, arrays, gathered)

    def _copy(self, epoch: int, span: Span, out: Arrays) -> bool:
        """Copy the prefetched examples ``span`` to ``out``; return False if prefetching has failed.

        ``span`` must start where the previous read ended.
        """
        start = span.start
        while start < span.stop:
            chunk = self._current
            if chunk is None or chunk.epoch != epoch or start >= chunk.stop:
                used = chunk
                chunk = self._next
                if chunk is None or not chunk.wait():
                    return False
                self._current = chunk
                self._next = self._gather(*self._wrap(epoch, chunk.stop), reused=used)
            stop = min(span.stop, chunk.stop)
            rows = slice(start - chunk.start, stop - chunk.start)
            for target, source in zip(out, chunk.arrays, strict=True):
                target[start - span.start : stop - span.start] = source[rows]
            start = stop
        return True

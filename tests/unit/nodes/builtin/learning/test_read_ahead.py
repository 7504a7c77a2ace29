"""Reading ahead gives the examples of `Dataset.minibatch`, in whatever order they are read."""

import threading
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import Dataset, Schema
from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.learning import read_ahead
from nodes.builtin.learning.read_ahead import ReadAhead
from nodes.errors import DataError
from paramserver.base import Span

ROWS = 500
SEED = 3


class Reader:
    """Checks each read of augmented rows, and counts those that were gathered on demand."""

    def __init__(self) -> None:
        x = np.arange(2 * ROWS, dtype=np.float32).reshape(ROWS, 2)
        y = np.arange(ROWS) % 4
        schema = Schema("classification", (2,), 4)
        self._plain: Dataset = from_arrays("rows", schema, train=(x, y), test=(x, y))
        self._reader = ReadAhead(replace(self._plain, augment=self._augment), SEED)
        self.on_demand = 0
        self.damaged_epoch = -1

    def _augment(self, x: Any, seed: int, epoch: int, rows: Any) -> None:
        if epoch == self.damaged_epoch:
            raise DataError("damaged block")
        if not threading.current_thread().name.startswith("read-ahead"):
            self.on_demand += len(rows)
        x += epoch

    def read(self, epoch: int, start: int = 0, stop: int = ROWS, stride: int = 7) -> None:
        for first in range(start, stop, stride):
            span = Span(first, min(first + 7, stop))
            x, y = self._plain.buffers(len(span))
            expected_x, expected_y = self._plain.buffers(len(span))
            self._reader.read(epoch, span, (x, y, np.ones(len(span), np.float32)))
            self._plain.minibatch(SEED, epoch, span.start, span.stop, expected_x, expected_y)
            np.testing.assert_array_equal(x, expected_x + epoch)
            np.testing.assert_array_equal(y, expected_y)


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch) -> Reader:
    monkeypatch.setattr(read_ahead, "MAX_CHUNK_ROWS", 120)
    monkeypatch.setattr(read_ahead, "MIN_TIME_SHARE", 0.0)
    return Reader()


def test_consecutive_reads_cross_chunks_and_epochs(reader: Reader) -> None:
    for epoch in range(3):
        reader.read(epoch)
    assert reader.on_demand < 140


def test_reading_ahead_resumes_after_a_jump(reader: Reader) -> None:
    reader.read(0, stop=300)
    reader.read(0, start=250)
    reader.read(2)
    before = reader.on_demand
    reader.read(3)
    assert reader.on_demand == before


def test_worker_that_shares_its_steps_reads_on_demand(reader: Reader) -> None:
    reader.read(0, stop=490, stride=14)
    assert reader.on_demand == 245


def test_error_is_raised_by_the_read_that_needs_the_examples(reader: Reader) -> None:
    reader.damaged_epoch = 1
    reader.read(0)
    with pytest.raises(DataError, match="damaged"):
        reader.read(1)
    reader.damaged_epoch = -1
    reader.read(1)

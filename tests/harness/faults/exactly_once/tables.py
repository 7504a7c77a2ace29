"""Keeps `Marks` in a dense or in a sparse table."""

from __future__ import annotations

from typing import Protocol, Self

import numpy as np
import numpy.typing as npt

from paramserver.client.connect import Client
from paramserver.client.sparse import SparseTableClient
from paramserver.client.table import TableClient
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from tests.harness.faults.exactly_once.marks import Marks

TABLE = "sums"
DIM = 2
"""Elements per row. So few pushes share a row that new rows are added throughout a trial."""
SLICES = 8
SCATTER = 0x2545F4914F6CDD1D
"""An odd multiplier, which spreads row numbers over all 64-bit ids."""


class MarkedTable(Protocol):
    """One client's handle to the table `TABLE`."""

    @staticmethod
    async def create(client: Client, marks: Marks) -> None:
        """Create the table, with all counters at zero."""

    @classmethod
    async def open(cls, client: Client, marks: Marks) -> Self:
        """Open the table."""

    async def push(self, number: int) -> None:
        """Increment the counters of a push."""

    async def counts(self) -> npt.NDArray[np.int64]:
        """Pull the counters; see `Marks.counts`."""


class DenseMarks:
    """A `MarkedTable` that is dense."""

    def __init__(self, table: TableClient, marks: Marks) -> None:
        self._table = table
        self._marks = marks

    @staticmethod
    async def create(client: Client, marks: Marks) -> None:
        """See `MarkedTable.create`."""
        zeros = np.zeros(marks.size, np.float32)
        sgd = Optimizer(learning_rate=1.0)
        await client.create_table(TABLE, zeros, optimizer=sgd, min_slice_bytes=MIN_SLICE_BYTES)

    @classmethod
    async def open(cls, client: Client, marks: Marks) -> Self:
        """See `MarkedTable.open`."""
        return cls(await client.open_table(TABLE), marks)

    async def push(self, number: int) -> None:
        """See `MarkedTable.push`."""
        await self._table.push(self._marks.gradient(number))

    async def counts(self) -> npt.NDArray[np.int64]:
        """See `MarkedTable.counts`."""
        return self._marks.counts(await self._table.pull())


class SparseMarks:
    """A `MarkedTable` that is sparse: each `DIM` elements of the marks are one row."""

    def __init__(self, table: SparseTableClient, marks: Marks) -> None:
        self._table = table
        self._marks = marks
        self._ids = np.arange(marks.size // DIM) * SCATTER

    @staticmethod
    async def create(client: Client, marks: Marks) -> None:
        """See `MarkedTable.create`."""
        sgd = SparseOptimizer(name="sgd", learning_rate=1.0)
        await client.create_sparse_table(TABLE, dim=DIM, optimizer=sgd, init_scale=0, slices=SLICES)

    @classmethod
    async def open(cls, client: Client, marks: Marks) -> Self:
        """See `MarkedTable.open`."""
        return cls(await client.open_sparse_table(TABLE), marks)

    async def push(self, number: int) -> None:
        """Push each row's gradient as two that add up to it."""
        gradient = self._marks.gradient(number)
        rows = np.flatnonzero(gradient) // DIM
        values = gradient.reshape(-1, DIM)[rows]
        await self._table.push(np.tile(self._ids[rows], 2), np.concatenate([2 * values, -values]))

    async def counts(self) -> npt.NDArray[np.int64]:
        """See `MarkedTable.counts`."""
        return self._marks.counts((await self._table.pull(self._ids)).reshape(-1))

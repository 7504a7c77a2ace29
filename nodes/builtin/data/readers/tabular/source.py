"""A table of any origin, as typed batches that can be read repeatedly."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Protocol, Self

import numpy as np
import pyarrow as pa

from nodes.builtin.data.readers.tabular.files import Files
from nodes.builtin.data.readers.tabular.parsing import MixedTypes, ParsedRows, Selection
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions
from nodes.errors import DataError

HEAD_PARTS = 4
SAMPLE_BYTES = 32 << 20
MIN_SAMPLE_ROWS = 1000
"""A sample is limited to `SAMPLE_BYTES`, unless it would then have fewer rows than this."""


class Origin(Protocol):
    """Where a table comes from: files, a data frame or a query."""

    @property
    def name(self) -> str:
        """What messages call the table."""

    @property
    def files(self) -> Sequence[Files]:
        """The files on which the rows depend."""

    @property
    def parts(self) -> Sequence[PartReader | DataError]:
        """The parts in order, with an error for each that cannot be opened; at least one can."""


class TabularData:
    """A table from files, a data frame or a query.

    `name` and `files` cost no parsing, and `names` little. The first use of `schema`, `rows`,
    `batches` or `locate` parses and checks the whole table in bounded memory, and keeps the result
    in a temporary file until `close`. So call `select` first, and read only the table it returns.

    A column is either text or has a type that its source stored: int64, float64, bool, timestamp[us]
    (UTC), binary, lists of numbers or strings, or sparse vectors (maps from index to value). Whether
    text holds numbers or dates is left to the pipeline. Strings are stripped, and empty strings and
    NaN are null.

    Args:
        origin: The rows.
        options: How to read them.
        selection: The columns to read; by default all.
    """

    def __init__(
        self,
        origin: Origin,
        options: ReadOptions,
        selection: Selection | None = None,
    ) -> None:
        self._origin = origin
        self._options = options
        self._selection = selection or Selection()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def name(self) -> str:
        """What messages call the table, such as its path."""
        return self._origin.name

    @property
    def files(self) -> Sequence[Files]:
        """The files on which the rows depend, including those that a query names."""
        return self._origin.files

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The column names in order; "0", "1", … for a file without a header."""
        if self._selection.columns is not None:
            return tuple(self._selection.columns)
        return tuple(dict.fromkeys(name for part in self._readable for name in part.names))

    @property
    def named(self) -> bool:
        """False for a file without a header."""
        return self._readable[0].named

    @property
    def decimal_comma(self) -> bool:
        """True if a text file writes numbers as in 1,5. It may be known only after parsing."""
        return any(self._decimal_commas)

    def first_values(self, name: str) -> pa.Array | None:
        """Return the first batch of a column as it is stored, or None if it has none."""
        part = next(part for part in self._readable if name in part.names)
        return next((batch[name] for batch in part.scan([name], lambda _: None, [name])), None)

    def select(
        self,
        columns: Sequence[str] | None = None,
        *,
        text: Collection[str] = (),
        exact: Collection[str] = (),
        any_type: bool = False,
        head: bool = False,
    ) -> TabularData:
        """Return the data with only some of its columns.

        Args:
            columns: Some of `names`, in the order wanted; by default all.
            text: Columns to convert to strings, whatever type their source stores.
            exact: Columns whose strings must keep their spelling. For speed, a reader may yield any
                other column as float64 if it has only decimal fractions.
            any_type: Keep a column of an unsupported type, instead of rejecting it.
            head: Read only the first batch of each of the first few files.
        """
        selection = Selection(columns, set(text), exact, any_type, head)
        return TabularData(self._origin, self._options, selection)

    @property
    def schema(self) -> pa.Schema:
        """The column types, which hold for every row.

        Raises:
            DataError: The table is invalid, empty, or changed while it was read. The message names
                the file, line and column of the first problem in each bad file.
            NotReady: The disk is full.
        """
        return self._parsed.schema

    @property
    def rows(self) -> int:
        """The number of rows, not counting skipped ones."""
        return self._parsed.rows

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield all rows in their original order, in non-empty batches of up to about 16 MB."""
        return self._parsed.batches()

    def sample(self, max_rows: int) -> pa.Table:
        """Return all rows if they are few, and otherwise a uniform sample, always the same one."""
        first = next(self.batches())
        size = min(sample_size(len(first), first.nbytes, max_rows), self.rows)
        chosen = np.sort(np.random.default_rng(0).choice(self.rows, size, replace=False))
        batches, seen = [], 0
        for batch in self.batches():
            start, stop = np.searchsorted(chosen, [seen, seen + len(batch)])
            batches.append(batch.take(chosen[start:stop] - seen))
            seen += len(batch)
        return pa.Table.from_batches(batches).combine_chunks()

    def locate(self, row: int) -> str:
        """Return "file: line N" or "file: row N" for a zero-based row. It may reread the file."""
        return self._parsed.locate(row)

    def close(self) -> None:
        """Delete the temporary file."""
        if (parsed := self.__dict__.pop("_parsed", None)) is not None:
            parsed.close()

    @property
    def _decimal_commas(self) -> list[bool]:
        return [getattr(part, "decimal_comma", False) for part in self._readable]

    @property
    def _readable(self) -> list[PartReader]:
        return [part for part in self._origin.parts if not isinstance(part, DataError)]

    @cached_property
    def _parsed(self) -> ParsedRows:
        """Parse the data, and again if a late value shows that earlier ones were misread."""
        selection = self._selection
        parts = self._readable[:HEAD_PARTS] if selection.head else self._origin.parts
        while True:
            commas = self._decimal_commas
            try:
                parsed = ParsedRows(parts, self.names, selection, self._options)
            except MixedTypes:
                selection = replace(selection, exact=self.names)
                continue
            for files in self.files:
                files.check_unchanged()
            if commas == self._decimal_commas:
                break
            parsed.close()
        pa.default_memory_pool().release_unused()
        parsed.report(self.name)
        return parsed


def sample_size(rows: int, nbytes: int, max_rows: int) -> int:
    """Return how many rows a sample may have, if ``rows`` typical ones take ``nbytes``."""
    return min(max(SAMPLE_BYTES * rows // max(nbytes, 1), MIN_SAMPLE_ROWS), max_rows)

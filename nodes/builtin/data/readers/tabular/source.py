"""A table of any origin, as typed batches that can be read repeatedly."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Protocol, Self

import pyarrow as pa

from nodes.builtin.data.readers.tabular.columns import ColumnConverter, Kind
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions, Reject
from nodes.errors import DataError
from paramserver.base.wording import echo

HEAD_PARTS = 4


class Origin(Protocol):
    """Where a table comes from: files, a data frame or a query."""

    @property
    def name(self) -> str:
        """What messages call the table."""

    @property
    def identity(self) -> str:
        """A digest that changes whenever the rows may have. It needs no parsing."""

    @property
    def parts(self) -> Sequence[PartReader | DataError]:
        """The parts in order, with an error for each that cannot be opened; at least one can."""

    @property
    def has_types(self) -> bool:
        """True if strings are known to be text, even if they look like numbers."""

    @property
    def skipped(self) -> int:
        """The number of bad rows that were left out before `parts`."""

    def check_unchanged(self) -> None:
        """Raise a `DataError` if `identity` is out of date."""


class TabularData:
    """A table from files, a data frame or a query.

    `name` and `identity` cost no parsing, and `names` little. The first use of `schema`, `rows`,
    `batches` or `locate` parses and checks the whole table in bounded memory, and keeps the result
    in a temporary file until `close`. So call `select` first, and read only the table it returns.

    Columns are int64, float64, bool, timestamp[us] (UTC), string, binary, lists of float64 or
    strings, or sparse vectors (maps from index to value). Missing values are null; a number is
    never NaN or beyond the range of float32. Strings are stripped, and "3.0" is written as "3".

    Args:
        origin: The rows.
        options: How to read them.
        converters: The columns to read; by default all, with inferred types.
    """

    def __init__(
        self,
        origin: Origin,
        options: ReadOptions,
        converters: Mapping[str, ColumnConverter] | None = None,
    ) -> None:
        self._origin = origin
        self._options = options
        self._selected = converters

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def name(self) -> str:
        """What messages call the table, such as its path."""
        return self._origin.name

    @property
    def identity(self) -> str:
        """A cache key: a digest of the files' versions, the format keys and the query.

        It does not cover the arguments of `select`.
        """
        return self._origin.identity

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The column names in order; "0", "1", … for a file without a header."""
        if self._selected is not None:
            return tuple(self._selected)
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

    def head(self) -> TabularData:
        """Return a table with only the first batch of each of the first few files."""
        return TabularData(_Head(self._origin, self._readable[:HEAD_PARTS]), self._options)

    def select(
        self,
        columns: Sequence[str] | None = None,
        *,
        text: Collection[str] = (),
        numbers: Collection[str] = (),
        dates: Mapping[str, str | None] | None = None,
        lossless: bool = False,
    ) -> TabularData:
        """Return a table with some of the columns, of inferred or required types.

        Args:
            columns: Some of `names`, in the order wanted; by default all.
            text: Columns to read as strings, so that the labels 007, 7 and 1E2 stay distinct.
            numbers: Columns in which a string that is not a number makes the row invalid.
            dates: Likewise for dates, each with its entry of `date_formats` in training, or None.
            lossless: Treat no value as invalid: keep a column of any other type as it is, and
                strings as text unless all of them convert and none is a code such as 007.
        """
        dates = dates or {}
        kinds: dict[str, Kind] = {
            **dict.fromkeys(dates, "date"),
            **dict.fromkeys(numbers, "number"),
            **dict.fromkeys(text, "text"),
        }
        converters = {
            name: ColumnConverter(
                kinds.get(name),
                dates.get(name),
                lossless=lossless,
                infer=not self._origin.has_types,
            )
            for name in (self.names if columns is None else columns)
        }
        return TabularData(self._origin, self._options, converters)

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

    @property
    def skipped(self) -> int:
        """The number of rows left out because of `data.on_error = "skip"`."""
        return self._parsed.skipped + self._origin.skipped

    @property
    def date_formats(self) -> dict[str, str]:
        """The format of each column of dates that was parsed from text.

        Store it with a model: a few rows may not show whether 1/2/2024 is in January.
        """
        return {
            name: day
            for name in self.schema.names
            if self._converters[name].kind == "date" and (day := self._converters[name].date_format)
        }

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield all rows in their original order, in non-empty batches of up to about 16 MB."""
        return self._parsed.batches()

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
    def _converters(self) -> Mapping[str, ColumnConverter]:
        return self._selected if self._selected is not None else self.select()._converters

    @cached_property
    def _parsed(self) -> ParsedRows:
        """Parse the table; again if a late value changed a column's type or the decimal separator."""
        while True:
            for converter in self._converters.values():
                converter.restart()
            commas = self._decimal_commas
            parsed = ParsedRows(self._origin.parts, self._converters, self._options)
            self._origin.check_unchanged()
            stale = any(converter.stale for converter in self._converters.values())
            if not stale and commas == self._decimal_commas:
                break
            parsed.close()
        pa.default_memory_pool().release_unused()
        parsed.report(self.name)
        for name, converter in self._converters.items():
            if converter.ambiguous:
                echo(
                    f"{self.name}: reading the dates in column {name!r} as {converter.date_format}; "
                    "if day and month are the other way around, write them as in 2024-01-31"
                )
        return parsed


class _Head:
    """The `Origin` of the first batches of some parts of another."""

    skipped = 0

    def __init__(self, origin: Origin, parts: Sequence[PartReader]) -> None:
        self.name, self.identity, self.has_types = origin.name, origin.identity, origin.has_types
        self.parts = [_FirstBatch(part) for part in parts]

    def check_unchanged(self) -> None:
        """Do nothing: the full scan does this check."""


class _FirstBatch:
    """A `PartReader` that ends after another's first batch."""

    def __init__(self, part: PartReader) -> None:
        self._part = part
        self.name, self.names, self.named = part.name, part.names, part.named

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        return islice(self._part.scan(columns, reject, exact), 1)

    def locate(self, row: int) -> str:
        return self._part.locate(row)

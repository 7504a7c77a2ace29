"""Tabular data of any origin, as batches that can be read repeatedly."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Protocol

import pyarrow as pa

from nodes.builtin.data.readers.tabular.files import Files
from nodes.builtin.data.readers.tabular.parsing import (
    MixedTypes,
    ParsedRows,
    Selection,
)
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions
from nodes.builtin.data.readers.tabular.separators import Separators
from nodes.errors import DataError

HEAD_PARTS = 4
MAX_COLUMNS = 1 << 16
"""The most columns of tabular data. Each has its own type and steps, which take time to fit."""


class Origin(Protocol):
    """Where tabular data comes from: files, a data frame or a query."""

    @property
    def name(self) -> str:
        """The name of the data in messages to the user."""

    @property
    def files(self) -> Sequence[Files]:
        """The files on which the rows depend."""

    @property
    def parts(self) -> Sequence[PartReader | DataError]:
        """A reader for each part of the data, such as each file, in order.

        A part that cannot be opened is represented by its error. At least one part is readable.
        """


@dataclass
class QueryReport:
    """What an SQL query finds out while it runs. The defaults hold for data without a query.

    Attributes:
        date_formats: The format of each column of dates in the query's main input.
        date_zones: The time zones of those that the query names: those of training, if they are known.
        unusual: Lines that count the dates in other time zones than those of training. For
            prediction, they also say if the result's rows do not line up with those of the input.
        keeps_rows: False if the query has added, removed or possibly reordered rows.
    """

    date_formats: dict[str, str] = field(default_factory=dict)
    date_zones: dict[str, tuple[str, ...]] = field(default_factory=dict)
    unusual: list[str] = field(default_factory=list)
    keeps_rows: bool = True


class TabularData:
    """Tabular data from files, a data frame or a query.

    Opening it is cheap. `name` and `files` need no parsing, and `names` needs only a little. `parse`
    reads the rows.

    Args:
        origin: The source of the rows.
        options: How to read them.

    Attributes:
        name: The data's name in messages to the user, such as its path.
        files: The files on which the rows depend, including those that a query names.
        query: The report of the query that gives the rows. It is complete after `parse`.
    """

    def __init__(self, origin: Origin, options: ReadOptions) -> None:
        self._origin = origin
        self._options = options
        self.name = origin.name
        self.files = origin.files
        self.query: QueryReport = getattr(origin, "report", QueryReport())

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The column names in order; "0", "1", … for a file without a header.

        Raises:
            DataError: There are more than `MAX_COLUMNS`.
        """
        names = tuple(dict.fromkeys(name for part in self._readable for name in part.names))
        if len(names) > MAX_COLUMNS:
            raise DataError(
                f"{self.name}: has {len(names):,} columns, but a table may have {MAX_COLUMNS:,}: "
                "store the numbers as arrays in an .npz file, or as one column of lists"
            )
        return names

    @property
    def named(self) -> bool:
        """True if the columns have names, which those of a file without a header do not."""
        return self._readable[0].named

    @property
    def decimal_comma(self) -> bool:
        """True if a text file writes numbers as in 1,5. It may be known only after parsing."""
        return any(self._raw._decimal_commas)

    @property
    def point_columns(self) -> set[str]:
        """The columns that turned out to have decimal points in a file with decimal commas."""
        parts = self._raw._readable
        if any(one.has_commas for one in self._raw._separators):
            marks = self._raw._separators
            return {n for n in self._raw.names if all(one.mark(n) != "," for one in marks)}
        found = (part.commas.has_thousands for part in parts if hasattr(part, "commas"))
        return {name for one in found for name, thousands in one.items() if not thousands}

    @property
    def delimiter(self) -> str:
        """The value of `TabularSchema.delimiter`, which is known after parsing."""
        return next((one.typical_delimiter for one in self._raw._separators), "")

    @property
    def categorical(self) -> set[str]:
        """The columns whose type declares categories, whatever their values look like."""
        return {name for part in self._readable for name in getattr(part, "categorical", ())}

    @property
    def changed(self) -> Collection[str]:
        """The columns that the SQL query may have redefined under an input column's name, if any."""
        return getattr(self._origin, "changed", ())

    def first_values(self, name: str) -> pa.Array | None:
        """Return the first batch of values of the column ``name``, unparsed, or None if it is empty."""
        part = next(part for part in self._readable if name in part.names)
        return next((batch[name] for batch in part.scan([name], lambda _: None, [name])), None)

    def parse(
        self,
        columns: Sequence[str] | None = None,
        *,
        text: Collection[str] = (),
        exact: Collection[str] = (),
        any_type: bool = False,
        head: bool = False,
        keep: Sequence[str] = (),
    ) -> ParsedRows:
        """Parse some columns in bounded memory. Close the result to delete its temporary file.

        Args:
            columns: Some of `names`, in the order wanted; by default all.
            text: Columns to convert to strings, whatever type their source stores.
            exact: Columns whose strings must keep their spelling. For speed, a reader may yield any
                other column as float64 if it has only decimal fractions.
            any_type: Keep a column of an unsupported type, instead of rejecting it.
            head: Read only the first batch of each of the first few files.
            keep: Columns to provide unconverted, through `ParsedRows.kept`.

        Raises:
            DataError: The data is malformed, empty, or changed while it was read. The message names
                the file and the line of the first problem in each bad file.
            NotReady: The disk is full.
        """
        selection = Selection(
            self.names if columns is None else columns, set(text), exact, any_type, head, keep
        )
        parts = self._readable[:HEAD_PARTS] if head else self._origin.parts
        while True:  # a late value can show that earlier ones were misread
            commas = self._decimal_commas
            try:
                parsed = ParsedRows(self.name, parts, selection, self._options)
            except MixedTypes:
                selection = replace(selection, exact=self.names)
                continue
            for files in self.files:
                files.check_unchanged()
            # The first rows alone may not show what the others do.
            read = selection.columns if parsed.is_complete else ()
            try:
                settled = [one.settle(read) for one in self._separators]
            except DataError:
                parsed.close()
                raise
            if all(settled) and (settled or commas == self._decimal_commas):
                break
            parsed.close()
        pa.default_memory_pool().release_unused()
        parsed.report()
        return parsed

    @property
    def _raw(self) -> TabularData:
        """The input of the SQL query if this data is a query's result, or else this data itself."""
        return getattr(self._origin, "main", self)

    @property
    def _decimal_commas(self) -> list[bool]:
        return [getattr(part, "decimal_comma", False) for part in self._readable]

    @property
    def _separators(self) -> list[Separators]:
        return [one for part in self._readable if (one := getattr(part, "separators", None))]

    @property
    def _readable(self) -> list[PartReader]:
        return [part for part in self._origin.parts if not isinstance(part, DataError)]

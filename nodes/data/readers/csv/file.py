"""Reads a CSV file as a `Table`, keeping line numbers for error messages."""

from __future__ import annotations

import csv
import io
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, groupby, islice
from pathlib import Path
from typing import TypeVar

import numpy as np

from nodes.data.readers.csv.dialect import (
    CsvDialect,
    CsvOptions,
    has_content,
    has_decimal_comma,
    read_rows,
    sniff_dialect,
)
from nodes.data.readers.csv.text import encoding_error, open_text
from nodes.data.tables.cell_parsing import is_missing_token, parse_number
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Column, NumericColumn, Table, unique_names
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize

SAMPLE_LINES = 100
"""The number of lines used to detect the dialect."""
MAX_SAMPLE_LINES = 1000
"""The limit when the sample is extended to finish a multiline quoted field."""

T = TypeVar("T")


class CsvFile:
    """A `TableFile` for CSV. The constructor reads the first lines to detect the dialect.

    Args:
        path: The file, optionally compressed.
        options: What is already known about its format.
        expected: A model's column names. A first line that contains all of them is the header.

    Raises:
        DataError: The file is missing, corrupt, empty or not text.
    """

    def __init__(self, path: Path, options: CsvOptions, expected: Collection[str] = ()) -> None:
        self.path = path
        self._encodings = list(options.encodings)
        lines = self._read(_read_sample)
        try:
            dialect = sniff_dialect(lines, options, expected)
        except csv.Error as error:
            raise DataError(f"{path}: invalid CSV: {error}") from None
        if dialect is None:
            raise DataError(f"{path}: contains no rows")
        self._dialect = dialect
        self._may_use_decimal_comma = options.decimal is None and dialect.delimiter != ","
        self.named = dialect.header is not None
        self.names = (
            unique_names(dialect.header)
            if dialect.header is not None
            else tuple(map(str, range(dialect.columns)))
        )
        if dialect.ambiguous_row is not None:
            role, override = ("a header", "false") if self.named else ("data", "true")
            echo(
                f"{path}: treating the first line ({_abbreviate(dialect.ambiguous_row)}) as "
                f"{role}; if that is wrong, set data.header = {override}"
            )

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns; see `TableFile.read`.

        Raises:
            DataError: A row has the wrong number of fields or an unclosed quote.
        """
        reader = self._read_rows(columns, strings)
        parsed = reader.finish()
        if self._may_use_decimal_comma and any(
            _has_decimal_commas(column) for name, column in parsed.items() if name not in strings
        ):
            self._dialect = self._dialect._replace(decimal=",")  # the sample had only integers
            reader = self._read_rows(columns, strings)
            parsed = reader.finish()
        return Table(self.path, parsed, self.named, reader.lines, self._dialect.decimal)

    def _read_rows(self, columns: Collection[str], strings: Collection[str]) -> _TableReader:
        """Read all rows, and start over if a column that began as numeric contains strings."""

        def read(lines: Lines) -> _TableReader:
            reader = _TableReader(self.path, self._dialect, self.names, columns, strings)
            reader.read(lines)
            return reader

        while True:
            reader = self._read(read)
            if not reader.lines:
                what = "a header but no rows" if self.named else "no rows"
                raise DataError(f"{self.path}: contains {what}")
            if not reader.mixed:
                return reader
            strings = {*strings, *reader.mixed}

    def _read(self, consume: Callable[[Lines], T]) -> T:
        """Call ``consume`` with the file's lines, retrying with the next encoding if decoding fails."""
        while True:
            encoding = self._encodings[0]
            try:
                with open_text(self.path, encoding) as chunks:
                    return consume(Lines(chunks))
            except UnicodeError:
                del self._encodings[0]
                if not self._encodings:
                    raise encoding_error(self.path, encoding) from None


class Lines(Iterator[str]):
    """Iterates over text by line or by block of lines; ``number`` counts the lines consumed."""

    def __init__(self, chunks: Iterator[str]) -> None:
        self._chunks = chunks
        self._rest: Iterator[str] = iter(())
        self.number = 0

    def __next__(self) -> str:
        line = next(self._rest, None)
        if line is None:
            self._rest = iter(io.StringIO(next(self._chunks)))
            line = next(self._rest)
        self.number += 1
        return line

    def block(self) -> list[str]:
        """Return the remaining lines of the current chunk, or of the next; empty at end of file."""
        lines = list(self._rest) or list(io.StringIO(next(self._chunks, "")))
        self.number += len(lines)
        return lines


class _TableReader:
    """Reads a file's rows with numpy's fast parser, falling back to the csv module per block."""

    def __init__(
        self,
        path: Path,
        dialect: CsvDialect,
        names: Sequence[str],
        columns: Collection[str],
        strings: Collection[str],
    ) -> None:
        self._path = path
        self._dialect = dialect
        columns = set(columns)  # fast lookup for wide tables
        self._columns = {
            index: (name, ColumnReader(text=name in strings, decimal=dialect.decimal))
            for index, name in enumerate(names)
            if name in columns
        }
        self.lines = array("q")
        """"The one-based line number of each row."""

    @property
    def mixed(self) -> set[str]:
        """The columns that must be reread as strings."""
        return {name for name, column in self._columns.values() if column.mixed}

    def finish(self) -> dict[str, Column]:
        """Return the columns by name."""
        return {name: column.finish() for name, column in self._columns.values()}

    def read(self, source: Lines) -> None:
        """Read all rows after the header and leading comments.

        Raises:
            DataError: A row has the wrong number of fields or an unclosed quote.
        """
        for _ in islice(source, self._dialect.skip_lines):
            pass
        while lines := source.block():
            offset = source.number - len(lines)
            if not self._parse_numpy(lines, offset):
                self._parse_csv(lines, offset, source)

    def _parse_numpy(self, lines: list[str], offset: int) -> bool:
        """Parse a block with numpy; return False, appending nothing, if numpy cannot parse it."""
        if any('"' in line and (line.count('"') % 2 or ' "' in line) for line in lines):
            return False  # a multiline field, or a quote after a space
        blank = f"{self._dialect.delimiter} \t\n"
        line_numbers = [
            number for number, line in enumerate(lines, offset + 1) if line.strip(blank)
        ]
        if not line_numbers:
            return True
        if len(line_numbers) < len(lines):
            lines = [lines[number - offset - 1] for number in line_numbers]
        runs = self._dtype_runs()
        try:
            rows = np.loadtxt(
                lines,
                dtype=[(str(first), kind, (count,)) for first, count, kind in runs],
                delimiter=self._dialect.delimiter if self._dialect.delimiter != " " else None,
                comments=None,
                quotechar='"',
                ndmin=1,
            )
        except ValueError:
            return False
        for first, count, kind in runs:
            for index in range(first, first + count):
                if index in self._columns:
                    column, cells = self._columns[index][1], rows[str(first)][:, index - first]
                    column.append_numbers(cells) if kind == "f8" else column.append(cells.tolist())
        self.lines.extend(line_numbers)
        return True

    def _dtype_runs(self) -> list[tuple[int, int, str]]:
        """Return (first, count, dtype) for each run of adjacent float or object columns."""

        def kind(index: int) -> str:
            return "f8" if index in self._columns and self._columns[index][1].fast_path else "O"

        groups = [
            (kind, list(indices)) for kind, indices in groupby(range(self._dialect.width), kind)
        ]
        return [(indices[0], len(indices), kind) for kind, indices in groups]

    def _parse_csv(self, lines: list[str], offset: int, source: Lines) -> None:
        """Parse a block with the csv module, reading on from ``source`` to finish a multiline row."""
        reader = read_rows(chain(lines, source), self._dialect.delimiter)
        rows, line_numbers = [], array("q")
        while reader.line_num < len(lines):
            number = offset + reader.line_num + 1
            try:
                row = next(reader, [])
            except csv.Error as error:
                reason = str(error)
                if "unexpected end" in reason or "field larger" in reason:
                    reason = "unclosed quote"
                raise DataError(f"{self._path}: line {number}: invalid CSV: {reason}") from None
            if not has_content(row):
                continue
            if len(row) != self._dialect.width:
                raise DataError(
                    f"{self._path}: line {number}: expected "
                    f"{pluralize(self._dialect.width, 'column')}, found {len(row)}: check its "
                    "delimiters and quotes"
                )
            rows.append(row)
            line_numbers.append(number)
        if rows:
            cells = list(zip(*rows, strict=True))
            for index, (_, column) in self._columns.items():
                column.append(cells[index])
            self.lines.extend(line_numbers)


def _read_sample(lines: Lines) -> list[str]:
    """Return the first `SAMPLE_LINES` lines, extended to finish a multiline quoted field."""
    first = list(islice(lines, SAMPLE_LINES))
    in_quotes = sum(line.count('"') for line in first) % 2 == 1
    while in_quotes and len(first) < MAX_SAMPLE_LINES and (line := next(lines, None)) is not None:
        first.append(line)
        in_quotes = line.count('"') % 2 == 0
    return first


def _has_decimal_commas(column: Column) -> bool:
    """Return True if a string column really contains numbers with decimal commas."""
    if isinstance(column, NumericColumn):
        return False
    numbers = all(
        parse_number(text, ",") is not None or is_missing_token(text) for text in column.strings
    )
    return numbers and has_decimal_comma(column.strings)


def _abbreviate(row: Sequence[str]) -> str:
    cells = [*row[:4], "…", row[-1]] if len(row) > 6 else row
    return ", ".join(cells)

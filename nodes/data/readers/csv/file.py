"""A CSV file as a table of named columns, with errors that name the line."""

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
    find_form,
    has_fractions,
    is_filled,
    read_rows,
)
from nodes.data.readers.csv.text import open_text, undecodable
from nodes.data.tables.cell_parsing import is_empty, number_of
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Column, NumericColumn, Table, unique_names
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize

SAMPLE = 100
"""The lines by which a file's form is known."""
LARGEST_SAMPLE = 1000
"""The most of them, if a cell goes on behind the sample."""

Found = TypeVar("Found")


class CsvFile:
    """A CSV file of which the first lines have been read: ``names`` has its columns' names.

    If the file does not name them, ``named`` is False and the names are indices from 0. ``known`` are
    the names that a model expects: a first line that has them all is no row.

    Raises:
        DataError: it is missing, damaged or no text; one line that names it.
    """

    def __init__(self, path: Path, form: CsvOptions, known: Collection[str] = ()) -> None:
        self.path = path
        self._encodings = list(form.encodings)
        lines = self._read(_first_lines)
        try:
            found = find_form(lines, form, known)
        except csv.Error as error:
            raise DataError(f"{path}: not valid CSV: {error}") from None
        if found is None:
            raise DataError(f"{path}: holds no rows")
        self._form = found
        self._may_have_commas = form.decimal is None and found.delimiter != ","
        self.named = found.header is not None
        self.names = (
            unique_names(found.header)
            if found.header is not None
            else tuple(map(str, range(found.columns)))
        )
        if found.doubtful is not None:
            taken, other = ("names", "false") if self.named else ("a row", "true")
            echo(
                f"{path}: its first line ({_short(found.doubtful)}) is taken for {taken}: if that is "
                f"wrong, set data.header = {other}"
            )

    def __repr__(self) -> str:
        return f"<CsvFile {self.path}: {len(self.names)} columns>"

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read some of the columns; ``strings`` are those whose cells stay texts if they are numbers.

        Raises:
            DataError: a row has another number of cells; one line with file and line number.
        """
        reader = self._read_rows(columns, strings)
        found = reader.finish()
        if self._may_have_commas and any(
            _has_commas(column) for name, column in found.items() if name not in strings
        ):
            self._form = self._form._replace(decimal=",")  # the first lines had no fractions
            reader = self._read_rows(columns, strings)
            found = reader.finish()
        return Table(self.path, found, self.named, reader.lines, self._form.decimal)

    def _read_rows(self, columns: Collection[str], strings: Collection[str]) -> _TableReader:
        """Read all rows; again if a column turns out to hold texts behind its numbers."""

        def read(lines: Lines) -> _TableReader:
            reader = _TableReader(self.path, self._form, self.names, columns, strings)
            reader.read(lines)
            return reader

        while True:
            reader = self._read(read)
            if not reader.lines:
                what = "a header and no rows" if self.named else "no rows"
                raise DataError(f"{self.path}: holds {what}")
            if not reader.mixed:
                return reader
            strings = {*strings, *reader.mixed}

    def _read(self, use: Callable[[Lines], Found]) -> Found:
        """Pass the file's lines to ``use``; again in the next encoding if they are not in this one."""
        while True:
            encoding = self._encodings[0]
            try:
                with open_text(self.path, encoding) as pieces:
                    return use(Lines(pieces))
            except UnicodeError:
                del self._encodings[0]
                if not self._encodings:
                    raise undecodable(self.path, encoding) from None


class Lines(Iterator[str]):
    """The lines of a text, one by one or in blocks; ``number`` counts those that were taken."""

    def __init__(self, pieces: Iterator[str]) -> None:
        self._pieces = pieces
        self._rest: Iterator[str] = iter(())
        self.number = 0

    def __next__(self) -> str:
        line = next(self._rest, None)
        if line is None:
            self._rest = iter(io.StringIO(next(self._pieces)))
            line = next(self._rest)
        self.number += 1
        return line

    def block(self) -> list[str]:
        """Return the lines that are at hand; none at the end."""
        lines = list(self._rest) or list(io.StringIO(next(self._pieces, "")))
        self.number += len(lines)
        return lines


class _TableReader:
    """Reads the rows of one file: with numpy's parser where it can, else cell by cell."""

    def __init__(
        self,
        path: Path,
        form: CsvDialect,
        names: Sequence[str],
        columns: Collection[str],
        strings: Collection[str],
    ) -> None:
        self._path = path
        self._form = form
        columns = set(columns)  # there may be many
        self._columns = {
            place: (name, ColumnReader(text=name in strings, decimal=form.decimal))
            for place, name in enumerate(names)
            if name in columns
        }
        self.lines = array("q")
        """The number of each row's line in the file, from 1."""

    @property
    def mixed(self) -> set[str]:
        """The columns that have to be read again as texts."""
        return {name for name, column in self._columns.values() if column.mixed}

    def finish(self) -> dict[str, Column]:
        """Return the columns by name."""
        return {name: column.finish() for name, column in self._columns.values()}

    def read(self, source: Lines) -> None:
        """Read all rows after the first lines.

        Raises:
            DataError: a row has another number of cells, or a quote without an end.
        """
        for _ in islice(source, self._form.skipped):
            pass
        while lines := source.block():
            before = source.number - len(lines)
            if not self._parse(lines, before):
                self._split(lines, before, source)

    def _parse(self, lines: list[str], before: int) -> bool:
        """Take lines with numpy's parser; return False, and take none, if it cannot read them all."""
        if any('"' in line and (line.count('"') % 2 or ' "' in line) for line in lines):
            return False  # a cell with the end of a line in it, or a quote after a space
        blank = f"{self._form.delimiter} \t\n"
        numbers = [number for number, line in enumerate(lines, before + 1) if line.strip(blank)]
        if not numbers:
            return True
        if len(numbers) < len(lines):
            lines = [lines[number - before - 1] for number in numbers]
        runs = self._runs()
        try:
            rows = np.loadtxt(
                lines,
                dtype=[(str(first), kind, (count,)) for first, count, kind in runs],
                delimiter=self._form.delimiter if self._form.delimiter != " " else None,
                comments=None,
                quotechar='"',
                ndmin=1,
            )
        except ValueError:
            return False
        for first, count, kind in runs:
            for place in range(first, first + count):
                if place in self._columns:
                    column, cells = self._columns[place][1], rows[str(first)][:, place - first]
                    column.take_numbers(cells) if kind == "f8" else column.take(cells.tolist())
        self.lines.extend(numbers)
        return True

    def _runs(self) -> list[tuple[int, int, str]]:
        """Return the columns as (first, count, type): numbers, or objects for texts."""

        def kind(place: int) -> str:
            return "f8" if place in self._columns and self._columns[place][1].plain else "O"

        groups = [(kind, list(places)) for kind, places in groupby(range(self._form.width), kind)]
        return [(places[0], len(places), kind) for kind, places in groups]

    def _split(self, lines: list[str], before: int, source: Lines) -> None:
        """Take lines cell by cell, and those from ``source`` that a last row goes on in."""
        reader = read_rows(chain(lines, source), self._form.delimiter)
        rows, numbers = [], array("q")
        while reader.line_num < len(lines):
            number = before + reader.line_num + 1
            try:
                row = next(reader, [])
            except csv.Error as error:
                why = str(error)
                if "unexpected end" in why or "field larger" in why:
                    why = "a quote is opened and not closed"
                raise DataError(f"{self._path}: line {number}: not valid CSV: {why}") from None
            if not is_filled(row):
                continue
            if len(row) != self._form.width:
                raise DataError(
                    f"{self._path}: line {number}: {pluralize(len(row), 'column')} instead of "
                    f"{self._form.width}"
                )
            rows.append(row)
            numbers.append(number)
        if rows:
            cells = list(zip(*rows, strict=True))
            for place, (_, column) in self._columns.items():
                column.take(cells[place])
            self.lines.extend(numbers)


def _first_lines(lines: Lines) -> list[str]:
    """Return a file's first lines, and those in which a cell of the last one goes on."""
    first = list(islice(lines, SAMPLE))
    is_open = sum(line.count('"') for line in first) % 2 == 1
    while is_open and len(first) < LARGEST_SAMPLE and (line := next(lines, None)) is not None:
        first.append(line)
        is_open = line.count('"') % 2 == 0
    return first


def _has_commas(column: Column) -> bool:
    """Return True if a column is one of numbers with a comma before their fractions."""
    if isinstance(column, NumericColumn):
        return False
    numbers = all(number_of(text, ",") is not None or is_empty(text) for text in column.strings)
    return numbers and has_fractions(column.strings)


def _short(row: Sequence[str]) -> str:
    cells = [*row[:4], "…", row[-1]] if len(row) > 6 else row
    return ", ".join(cells)

"""A file of LIBSVM or SVMlight, rows of ``label index:value …``, as a table of named columns."""

from __future__ import annotations

import os
from array import array
from collections.abc import Collection
from pathlib import Path

import numpy as np

from nodes.data.readers.csv.file import Lines
from nodes.data.readers.csv.text import open_text
from nodes.data.tables.table import NumericColumn, Table
from nodes.errors import DataError

LABEL = "label"
LARGEST_INDEX = 1 << 16
SHARE = 0.25
"""The most of this machine's memory that a table may take: training makes another one of it."""


class LibsvmFile:
    """A file whose features are columns named by their indices, and "label" behind them.

    Indices begin at 1, or at 0 if one is there. What a row does not name is 0. The features of
    ``known`` are columns too, though no row may name them. Comments (#) and query ids (qid:) are passed
    over. Raises DataError, one line that names file and line, if it is missing or damaged.
    """

    named = True

    def __init__(self, path: Path, known: Collection[str] = ()) -> None:
        self.path = path
        self._lines, self._labels, self._widths = array("q"), array("d"), array("q")
        indices, values = array("q"), array("d")
        try:
            with open_text(path, "latin-1") as text:  # comments may be in any encoding
                for number, line in enumerate(Lines(text), 1):
                    self._take(number, line.partition("#")[0], indices, values)
        except UnicodeError:
            raise DataError(f"{path}: holds zero bytes, so it is no text of LIBSVM") from None
        if not self._lines:
            raise DataError(f"{path}: holds no rows")
        self._indices, self._values = np.array(indices, np.int64), np.array(values)
        there = {int(name) for name in known if name.isdecimal()} | set(indices)
        if not there:
            raise DataError(f"{path}: no row has a feature: rows are `label index:value …`")
        self.names = (*map(str, range(min(1, *there), max(there) + 1)), LABEL)

    def __repr__(self) -> str:
        return f"<LibsvmFile {self.path}: {len(self._lines):,} rows, {len(self.names)} columns>"

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read some of the columns; all are numbers, whatever ``strings`` names.

        Raises:
            DataError: they would not fit into memory.
        """
        rows, most = len(self._lines), int(_memory() * SHARE)
        if rows * len(columns) * 8 > most:
            raise DataError(
                f"{self.path}: {rows:,} rows of {len(columns):,} columns take "
                f"{rows * len(columns) * 8 / 2**30:,.1f} GiB of memory with their zeros, over "
                f"{most / 2**30:,.1f} GiB: choose features with data.columns"
            )
        features = [int(name) for name in columns if name != LABEL]
        places = np.full(LARGEST_INDEX + 1, -1)
        places[features] = np.arange(len(features))
        dense = np.zeros((len(features), rows))
        place, row = places[self._indices], np.repeat(np.arange(rows), self._widths)
        wanted = place >= 0
        dense[place[wanted], row[wanted]] = self._values[wanted]
        found = {
            str(index): NumericColumn(values) for index, values in zip(features, dense, strict=True)
        }
        labels = NumericColumn(np.array(self._labels))
        return Table(
            self.path,
            {name: labels if name == LABEL else found[name] for name in columns},
            lines=self._lines,
        )

    def _take(self, number: int, line: str, indices: array[int], values: array[float]) -> None:
        """Take the row of a line, if it has one."""
        label, *entries = line.split() or [""]
        if not label:
            return
        if entries and entries[0].startswith("qid:"):
            del entries[0]
        row: dict[int, float] = {}
        try:
            self._labels.append(float(label))
            for entry in entries:
                index, value = entry.split(":")
                row[int(index)] = float(value)
            sound = "_" not in line
        except ValueError:
            sound = False
        if not sound or len(row) < len(entries) or (row and not _fits(row)):
            raise DataError(f"{self.path}: line {number}: {_fault(label, entries)}")
        self._lines.append(number)
        self._widths.append(len(row))
        indices.extend(row)
        values.extend(row.values())


def _memory() -> int:
    """Return the bytes of this machine's memory."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _fits(row: Collection[int]) -> bool:
    return min(row) >= 0 and max(row) <= LARGEST_INDEX


def _fault(label: str, entries: list[str]) -> str:
    """Return what is wrong with a row."""
    if not _is_number(label):
        return f"the label {label!r:.60} is no number: rows are `label index:value …`"
    seen: set[int] = set()
    for entry in entries:
        index, _, value = entry.partition(":")
        if not index.isdecimal() or not _is_number(value):
            return f"{entry!r:.60} is no index:value, such as 3:0.5"
        # Python makes no number of 5,000 digits.
        if len(index) > 9 or int(index) > LARGEST_INDEX:
            return f"{entry!r:.60} has an index over {LARGEST_INDEX:,}, the most features that are read"
        if int(index) in seen:
            return f"the index {index} comes twice"
        seen.add(int(index))
    return "is no row `label index:value …`"


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # which Python takes between digits

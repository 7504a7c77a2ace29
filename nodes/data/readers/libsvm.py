"""Reads a LIBSVM (SVMlight) file, with lines ``label index:value …``, as a dense `Table`."""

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
MAX_FEATURE_INDEX = 1 << 16
MAX_MEMORY_FRACTION = 0.25
"""The fraction of physical memory that the dense table may use; training makes another copy."""


class LibsvmFile:
    """A `TableFile` for LIBSVM, with one column per feature index, followed by "label".

    Indices are one-based unless index 0 occurs. Omitted features are 0. Comments (#) and query ids
    (qid:) are ignored.

    Args:
        path: The file, optionally compressed.
        known: A model's column names. These become columns even if no row has them.

    Raises:
        DataError: The file is missing, empty or malformed.
    """

    named = True

    def __init__(self, path: Path, known: Collection[str] = ()) -> None:
        self.path = path
        self._lines, self._labels, self._widths = array("q"), array("d"), array("q")
        indices, values = array("q"), array("d")
        try:
            with open_text(path, "latin-1") as text:  # comments may be in any encoding
                for number, line in enumerate(Lines(text), 1):
                    self._parse_line(number, line.partition("#")[0], indices, values)
        except UnicodeError:
            raise DataError(f"{path}: not a LIBSVM text file: it contains NUL bytes") from None
        if not self._lines:
            raise DataError(f"{path}: contains no rows")
        self._indices, self._values = np.array(indices, np.int64), np.array(values)
        present = {int(name) for name in known if name.isdecimal()} | set(indices)
        if not present:
            raise DataError(f"{path}: no row has a feature: expected `label index:value …`")
        self.names = (*map(str, range(min(1, *present), max(present) + 1)), LABEL)

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns. All are numeric, so ``strings`` is ignored.

        Raises:
            DataError: The dense table would not fit in memory.
        """
        rows, max_bytes = len(self._lines), int(_physical_memory() * MAX_MEMORY_FRACTION)
        if rows * len(columns) * 8 > max_bytes:
            raise DataError(
                f"{self.path}: {rows:,} rows of {len(columns):,} columns need "
                f"{rows * len(columns) * 8 / 2**30:,.1f} GiB as a dense array, above the limit of "
                f"{max_bytes / 2**30:,.1f} GiB: select features with data.columns"
            )
        features = [int(name) for name in columns if name != LABEL]
        positions = np.full(MAX_FEATURE_INDEX + 1, -1)
        positions[features] = np.arange(len(features))
        dense = np.zeros((len(features), rows))
        position, row = positions[self._indices], np.repeat(np.arange(rows), self._widths)
        selected = position >= 0
        dense[position[selected], row[selected]] = self._values[selected]
        parsed = {
            str(index): NumericColumn(values) for index, values in zip(features, dense, strict=True)
        }
        labels = NumericColumn(np.array(self._labels))
        return Table(
            self.path,
            {name: labels if name == LABEL else parsed[name] for name in columns},
            lines=self._lines,
        )

    def _parse_line(
        self, number: int, line: str, indices: array[int], values: array[float]
    ) -> None:
        """Parse one line and append its row; blank lines are skipped."""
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
            valid = "_" not in line
        except ValueError:
            valid = False
        if not valid or len(row) < len(entries) or (row and not _indices_in_range(row)):
            raise DataError(f"{self.path}: line {number}: {_describe_error(label, entries)}")
        self._lines.append(number)
        self._widths.append(len(row))
        indices.extend(row)
        values.extend(row.values())


def _physical_memory() -> int:
    """Return this machine's physical memory in bytes."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _indices_in_range(row: Collection[int]) -> bool:
    return min(row) >= 0 and max(row) <= MAX_FEATURE_INDEX


def _describe_error(label: str, entries: list[str]) -> str:
    """Return the description of the first error in a malformed row."""
    if not _is_number(label):
        return f"label {label!r:.60} is not a number: expected `label index:value …`"
    seen: set[int] = set()
    for entry in entries:
        index, _, value = entry.partition(":")
        if not index.isdecimal() or not _is_number(value):
            return f"{entry!r:.60} is not an index:value pair, such as 3:0.5"
        # Check the length first: int() rejects strings of more than 4,300 digits.
        if len(index) > 9 or int(index) > MAX_FEATURE_INDEX:
            return f"{entry!r:.60} exceeds the maximum feature index {MAX_FEATURE_INDEX:,}"
        if int(index) in seen:
            return f"duplicate feature index {index}"
        seen.add(int(index))
    return "invalid row: expected `label index:value …`"


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # float() accepts underscores between digits

"""Reads a JSON Lines file (one object per line) as a `Table`."""

from __future__ import annotations

import json
from array import array
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path

from nodes.data.readers.csv.file import Lines
from nodes.data.readers.csv.text import encoding_error, open_text
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Table, unsupported_columns_error
from nodes.errors import DataError

BATCH_ROWS = 1000


class JsonLinesFile:
    """A `TableFile` for JSON Lines, with one column per key that occurs in any object.

    An absent key and null are both missing values.

    Raises:
        DataError: The file is missing or empty, or a line is not a JSON object.
    """

    named = True

    def __init__(self, path: Path) -> None:
        self.path = path
        names: dict[str, None] = {}
        for _, row in self._rows():
            names.update(dict.fromkeys(row))
        if not names:
            raise DataError(f"{path}: contains no rows")
        self.names = tuple(names)

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns; see `TableFile.read`.

        Raises:
            DataError: A value is a list or an object.
        """
        readers = {name: ColumnReader(text=name in strings, decimal=".") for name in columns}
        lines = array("q")
        rows = self._rows()
        while block := list(islice(rows, BATCH_ROWS)):
            lines.extend(number for number, _ in block)
            for name, reader in readers.items():
                cells = [row.get(name) for _, row in block]
                if any(isinstance(cell, list | dict) for cell in cells):
                    raise self._nested_values_error(columns)
                reader.append(["" if cell is None else str(cell) for cell in cells])
        if mixed := {name for name, reader in readers.items() if reader.mixed}:
            return self.read(columns, {*strings, *mixed})
        return Table(
            self.path, {name: reader.finish() for name, reader in readers.items()}, lines=lines
        )

    def _nested_values_error(self, columns: Collection[str]) -> DataError:
        """Return an error naming all columns with lists or objects, and the first such line."""
        kinds: dict[str, str] = {}
        first = 0
        for number, row in self._rows():
            for name in columns:
                if name not in kinds and isinstance(value := row.get(name), list | dict):
                    kinds[name] = "a list" if isinstance(value, list) else "an object"
                    first = first or number
        return unsupported_columns_error(f"{self.path}: line {first}", kinds)

    def _rows(self) -> Iterator[tuple[int, dict[str, object]]]:
        """Yield (line number, object) for each non-blank line; numbers are left as strings."""
        try:
            with open_text(self.path, "utf-8") as chunks:
                for number, line in enumerate(Lines(chunks), 1):
                    if line.strip():
                        yield number, self._parse(number, line)
        except UnicodeError:
            raise encoding_error(self.path, "utf-8") from None

    def _parse(self, number: int, line: str) -> dict[str, object]:
        try:
            row = json.loads(line, parse_int=str, parse_float=str, parse_constant=str)
            if "\\u" in line:
                json.dumps(row, ensure_ascii=False).encode()
        except UnicodeEncodeError:  # JSON allows lone surrogates, but a model file does not
            raise DataError(
                f"{self.path}: line {number}: invalid Unicode (a lone surrogate)"
            ) from None
        except (ValueError, RecursionError):
            row = None
        if not isinstance(row, dict):
            raise DataError(
                f"{self.path}: line {number}: not a JSON object: expected one object per line, "
                'such as {"width": 1.5, "color": "red"}'
            )
        return row

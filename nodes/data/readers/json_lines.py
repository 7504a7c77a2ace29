"""A file of JSON objects, one a line, as a table of named columns."""

from __future__ import annotations

import json
from array import array
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path

from nodes.data.readers.csv.file import Lines
from nodes.data.readers.csv.text import open_text, undecodable
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Table, unreadable
from nodes.errors import DataError

AT_ONCE = 1000


class JsonLinesFile:
    """A file of JSON lines; ``names`` are those of all its objects, each a column.

    An object that lacks one has an empty cell there, as for null. Raises DataError, one line that names
    file and line, if it is missing or damaged.
    """

    named = True

    def __init__(self, path: Path) -> None:
        self.path = path
        names: dict[str, None] = {}
        for _, row in self._rows():
            names.update(dict.fromkeys(row))
        if not names:
            raise DataError(f"{path}: holds no rows")
        self.names = tuple(names)

    def __repr__(self) -> str:
        return f"<JsonLinesFile {self.path}: {len(self.names)} columns>"

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read some of the columns; ``strings`` are those whose values stay texts if they are numbers.

        Raises:
            DataError: a value is a list or an object.
        """
        readers = {name: ColumnReader(text=name in strings, decimal=".") for name in columns}
        lines = array("q")
        rows = self._rows()
        while block := list(islice(rows, AT_ONCE)):
            lines.extend(number for number, _ in block)
            for name, reader in readers.items():
                cells = [row.get(name) for _, row in block]
                if any(isinstance(cell, list | dict) for cell in cells):
                    raise self._unreadable(columns)
                reader.take(["" if cell is None else str(cell) for cell in cells])
        if mixed := {name for name, reader in readers.items() if reader.mixed}:
            return self.read(columns, {*strings, *mixed})
        return Table(
            self.path, {name: reader.finish() for name, reader in readers.items()}, lines=lines
        )

    def _unreadable(self, columns: Collection[str]) -> DataError:
        """Return the error for all columns that have a list or an object, and the first such line."""
        kinds: dict[str, str] = {}
        first = 0
        for number, row in self._rows():
            for name in columns:
                if name not in kinds and isinstance(value := row.get(name), list | dict):
                    kinds[name] = "a list" if isinstance(value, list) else "an object"
                    first = first or number
        return unreadable(f"{self.path}: line {first}", kinds)

    def _rows(self) -> Iterator[tuple[int, dict[str, object]]]:
        """Yield the number and the object of each line; numbers in it keep their text."""
        try:
            with open_text(self.path, "utf-8") as pieces:
                for number, line in enumerate(Lines(pieces), 1):
                    if line.strip():
                        yield number, self._parse(number, line)
        except UnicodeError:
            raise undecodable(self.path, "utf-8") from None

    def _parse(self, number: int, line: str) -> dict[str, object]:
        try:
            row = json.loads(line, parse_int=str, parse_float=str, parse_constant=str)
            if "\\u" in line:
                json.dumps(row, ensure_ascii=False).encode()
        except (
            UnicodeEncodeError
        ):  # JSON may escape half of a character; no file of ours can hold it
            raise DataError(f"{self.path}: line {number}: holds half of a character") from None
        except (ValueError, RecursionError):
            row = None
        if not isinstance(row, dict):
            raise DataError(
                f"{self.path}: line {number}: is no JSON object: each line must be one, such as "
                '{"width": 1.5, "colour": "red"}'
            )
        return row

"""Reads a JSON Lines file (one object per line) with DuckDB."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa

from nodes.builtin.data.readers.tabular import database
from nodes.builtin.data.readers.tabular.formats.lines import LineNumbers, find_line, read_lines
from nodes.builtin.data.readers.tabular.nested import MAX_JSON_DEPTH, find_leaves
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject
from nodes.errors import DataError
from paramserver.config import is_deeper

_NUMBERS = ("UBIGINT", "BIGINT", "HUGEINT", "DOUBLE")
_MALFORMED = 'not a JSON object: write one per line, such as {"width": 1.5, "color": "red"}'


class JsonLinesFile:
    """A `PartReader` for JSON Lines. The constructor reads the whole file to find all keys.

    An absent key and null are both missing values.

    Raises:
        DataError: The file is missing or corrupt, or has no object.
    """

    named = True

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.name = str(path)
        self._path = path
        self._options = options
        structure: dict[str, Any] = {}
        encoding = options.config.encoding
        if _is_array(path, encoding):
            raise DataError(
                f"{path}: a JSON array: write one object per line, as `jq -c '.[]'` or pandas' "
                'to_json(orient="records", lines=True) does'
            )
        query = "SELECT json_group_structure(line::JSON) FROM objects"
        for _, result in self._query(query, lambda _: None):
            try:
                structure = _merge(structure, json.loads(result[0][0].as_py()))
                is_too_deep = is_deeper(structure, MAX_JSON_DEPTH)
            except RecursionError:
                is_too_deep = True
            if is_too_deep:
                raise DataError(f"{path}: a value is nested too deeply")
        self._leaves = find_leaves(
            self.name, structure.items(), flatten=options.flatten, fields=_fields
        )
        self.names = tuple(self._leaves)
        if not self.names:
            first = next((numbers[0] for numbers, _ in read_lines(path, encoding)), None)
            problem = f"line {first}: {_MALFORMED}" if first is not None else "contains no rows"
            raise DataError(f"{path}: {problem}")

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the file's JSON objects as Arrow batches, and call ``reject`` for each malformed line.

        Numbers are returned as strings. `PartReader.scan` describes the arguments.
        """
        names = list(columns or self.names[:1])
        leaves = [self._leaves[name] for name in names]
        pointers = [database.literal(_pointer(leaf.keys)) for leaf in leaves]
        values = [_typed(f"v[{i}]", leaf.type) for i, leaf in enumerate(leaves, 1)]
        for index, (name, leaf) in enumerate(zip(names, leaves, strict=True)):
            if leaf.type in ("DOUBLE", "JSON") and self._options.has_decimal_comma(name):
                is_float = f"json_type(line, {pointers[index]}) = 'DOUBLE'"
                text = values[index]
                values[index] = f"if({is_float}, replace({text}, '.', ','), {text})"
        query = (
            f"SELECT {', '.join(values)} FROM "
            f"(SELECT line, json_extract_string(line, [{', '.join(pointers)}]) AS v FROM objects)"
        )
        results = (result.rename_columns(names) for _, result in self._query(query, reject))
        return database.coalesce(batch for result in results for batch in result.to_batches())

    def locate(self, row: int) -> str:
        """Return "line N" for the row with this zero-based index, for use in messages."""
        return find_line((lines for lines, _ in self._query("SELECT 1", lambda _: None)), row)

    def _query(self, query: str, reject: Reject) -> Iterator[tuple[LineNumbers, pa.Table]]:
        """Run an SQL query on each batch of the file's lines, and yield line numbers and results.

        The query reads the lines from the table `objects`. Malformed lines go to ``reject`` instead.
        """
        check = "SELECT starts_with(line, '{') AND json_valid(line) FROM objects"
        with database.connect() as connection:
            for numbers, lines in read_lines(self._path, self._options.config.encoding):
                try:
                    connection.register("objects", pa.table({"line": lines}))
                    valid = connection.sql(check).to_arrow_table()[0].to_numpy()
                    for number in numbers[~valid]:
                        reject(f"{self.name}: line {number}: {_MALFORMED}")
                    if valid.any():
                        connection.register("objects", pa.table({"line": lines.filter(valid)}))
                        yield numbers[valid], connection.sql(query).to_arrow_table()
                except (duckdb.Error, pa.ArrowInvalid) as error:
                    raise DataError(
                        f"{self.name}: lines {numbers[0]} to {numbers[-1]}: {database.summarize(error)}"
                    ) from None


def _is_array(path: Path, encoding: str | None) -> bool:
    """Return True if a file starts with an array of objects."""
    first: list[str] = next((lines[:2].to_pylist() for _, lines in read_lines(path, encoding)), [])
    return re.match(r"\[\s*\{", "".join(first)) is not None


def _fields(structure: Any) -> list[tuple[str, Any]]:
    return list(structure.items()) if isinstance(structure, dict) else []


def _pointer(keys: Sequence[str]) -> str:
    """Return the JSON pointer to a value."""
    return "".join("/" + key.replace("~", "~0").replace("/", "~1") for key in keys)


def _merge(one: Any, other: Any) -> Any:
    """Merge two JSON structures, in the notation of DuckDB's `json_group_structure`, into one."""
    if one == other or "NULL" in (one, other):
        return other if one == "NULL" else one
    if isinstance(one, dict) and isinstance(other, dict):
        return one | {key: _merge(one.get(key, "NULL"), value) for key, value in other.items()}
    if isinstance(one, list) and isinstance(other, list):
        return [_merge(one[0], other[0])]
    return "DOUBLE" if one in _NUMBERS and other in _NUMBERS else "JSON"


def _typed(text: str, structure: Any) -> str:
    """Return SQL that converts a JSON value's text to a boolean, a list or an object.

    Numbers and strings stay text, so that the pipeline reads them by the same rules as CSV cells.
    """
    if structure == "BOOLEAN":
        return f"{text}::BOOLEAN"
    if isinstance(structure, str):
        return text
    if structure in (["JSON"], ["NULL"]):
        structure = ["VARCHAR" if structure == ["JSON"] else "DOUBLE"]
    return f"json_transform({text}, {database.literal(json.dumps(structure))})"

"""Splits an irregular CSV file into rows, to say which are malformed and to rewrite the others.

DuckDB parses regular files by itself. But it counts rows and not lines, it cannot tell a stray
quote from one that opens a field, and it would skip all the lines after one as a single bad row.
"""

from __future__ import annotations

import csv
import io
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from nodes.builtin.data.readers.tabular.formats.dialect import (
    MAX_ROW_BYTES,
    CsvDialect,
    has_content,
    read_rows,
)
from paramserver.base import pluralize


class Record(NamedTuple):
    """A row of a CSV file.

    Attributes:
        line: The one-based number of its first line.
        text: The row as regular CSV with a newline; "" if it is malformed or all fields are empty.
        problem: Why it is malformed, or "".
    """

    line: int
    text: str
    problem: str = ""


def split_lines(chunks: Iterable[str]) -> Iterator[str]:
    """Yield the lines of chunks of text, with their newlines."""
    return chain.from_iterable(map(io.StringIO, chunks))


def read_records(chunks: Iterable[str], dialect: CsvDialect) -> Iterator[Record]:
    """Yield the rows after the header, except blank lines."""
    delimiter = dialect.delimiter
    columns = dialect.columns
    lines = islice(split_lines(chunks), dialect.skip_lines, None)
    ahead: deque[str] = deque()
    blank = f"{delimiter} \t\n"
    number = dialect.skip_lines
    while line := (ahead.popleft() if ahead else next(lines, "")):
        number += 1
        if not line.strip(blank):
            if line.strip(" \n"):
                yield Record(number, "")
        elif len(line) > MAX_ROW_BYTES:
            yield Record(number, "", f"the row exceeds {MAX_ROW_BYTES >> 20} MiB: shorten it")
        elif '"' not in line and delimiter != " " and line.count(delimiter) == columns - 1:
            yield Record(number, line if line[-1] == "\n" else line + "\n")
        else:
            fields, more = _split(line, _look_ahead(ahead, lines), dialect)
            yield _record(number, fields, dialect)
            for _ in range(more):
                ahead.popleft()
            number += more


def _look_ahead(ahead: deque[str], lines: Iterator[str]) -> Iterator[str]:
    """Yield the lines in the buffer ``ahead``, and then new ``lines``, which are buffered too.

    The caller can thus inspect upcoming lines without consuming them.
    """
    yield from ahead
    for line in lines:
        ahead.append(line)
        yield line


def _split(
    line: str, following: Iterator[str], dialect: CsvDialect
) -> tuple[list[str] | None, int]:
    """Parse the CSV row that starts at ``line``, and may continue in the ``following`` lines.

    The result is the row's fields, or None if a quote is not closed, and the number of extra lines
    used.
    """
    delimiter = dialect.delimiter
    literal = line.removesuffix("\n").split(delimiter)
    whole = len(literal) == dialect.columns
    try:
        return next(read_rows([line], delimiter)), 0
    except csv.Error:
        pass
    if not line.count('"') % 2:  # text after a closing quote, as in: "fine" said the fitter
        fields = next(read_rows([line], delimiter, strict=False))
        return literal if whole else fields, 0
    after = next(following, "")
    stray = delimiter == "\t" or '"' in literal  # TSV is rarely quoted; a lone quote means "ditto"
    if whole and stray and (not after or after.count(delimiter) == dialect.columns - 1):
        return literal, 0
    reader = read_rows(chain([line, after], following), delimiter)
    try:
        fields = next(reader)
    except csv.Error:
        return None, 0
    # A malformed row takes one line only: the next ones may be rows that a stray quote swallowed.
    return fields, reader.line_num - 1 if _fits(fields, dialect) else 0


def _fits(fields: Sequence[str], dialect: CsvDialect) -> bool:
    return len(fields) >= dialect.columns and not has_content(fields[dialect.columns :])


def _record(number: int, fields: Sequence[str] | None, dialect: CsvDialect) -> Record:
    if fields is None:
        return Record(number, "", "unclosed quote: close it")
    if not has_content(fields):
        return Record(number, "")
    if not _fits(fields, dialect):
        expected = f"expected {pluralize(dialect.columns, 'column')}, found {len(fields)}"
        return Record(number, "", f"{expected}: check its delimiters and quotes")
    quoted = ('"' + field.replace('"', '""') + '"' for field in fields[: dialect.columns])
    return Record(number, dialect.delimiter.join(quoted) + "\n")

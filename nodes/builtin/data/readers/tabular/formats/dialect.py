"""Detects a CSV file's delimiter, decimal separator and header from its first lines."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from nodes.builtin.data.column_names import fold, match_names
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.readers.tabular.cells import is_missing_token, parse_number

if TYPE_CHECKING:
    from _csv import Reader

DELIMITERS = ("\t", ";", "|", ",", " ")
"""Candidate delimiters; ties go to the earliest. The comma comes late because it may be a
decimal separator, and the space last because it often follows a comma.
"""
MIN_ASCENDING_RUN = 4
MAX_ROW_BYTES = 2 << 20

DECIMAL_COMMA = re.compile(r"[+-]?\d*,\d+")
THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


class CsvDialect(NamedTuple):
    """The detected format of a CSV file.

    Attributes:
        delimiter: The field delimiter.
        decimal: The decimal separator.
        columns: The number of columns. A row may have further fields if they are empty.
        skip_lines: The number of lines before the first data row.
        header: The column names, or None.
        ambiguous_row: The first row, if it is unclear whether it is a header or data.
    """

    delimiter: str
    decimal: str
    columns: int
    skip_lines: int
    header: Sequence[str] | None
    ambiguous_row: Sequence[str] | None


def read_rows(lines: Iterable[str], delimiter: str, *, strict: bool = True) -> Reader:
    """Return a `csv.reader` that splits ``lines`` into fields at ``delimiter``.

    If ``strict`` is true, the reader raises `csv.Error` for a quote that is not closed.
    """
    csv.field_size_limit(max(csv.field_size_limit(), MAX_ROW_BYTES))
    if delimiter == " ":
        lines = (line.rstrip() for line in lines)
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict)


def sniff_dialect(
    lines: Sequence[str], config: DataConfig, delimiters: Sequence[str], names: Collection[str]
) -> CsvDialect | None:
    """Detect the dialect from a file's first lines; return None if they contain no row.

    Args:
        lines: The first lines.
        config: The keys `header` and `decimal`, which override the detection.
        delimiters: The candidate delimiters.
        names: The column names that a model expects, if any.
    """
    lines = _without_lone_quotes(lines, delimiters)
    skip_lines = 0
    if lines and lines[0].lower().startswith("sep=") and len(lines[0].rstrip()) == 5:
        # Excel's delimiter declaration
        delimiter = lines[0][4]
        skip_lines = 1
    else:
        delimiter = _find_delimiter(lines, delimiters)
    width, _ = _common_width(lines, delimiter)
    while lines[skip_lines:] and lines[skip_lines].startswith("#"):
        if len(next(read_rows(lines[skip_lines:], delimiter, strict=False))) == width:
            break  # a commented header, as numpy.savetxt writes it
        skip_lines += 1
    reader = read_rows(lines[skip_lines:], delimiter, strict=False)
    first = next(filter(has_content, reader), None)
    if first is None:
        return None
    is_one_column = len(first) == 1 < width and (
        config.decimal == "," or [*map(fold, first)] == [*map(fold, names)]
    )
    if is_one_column and delimiter == "," and not skip_lines:
        # The commas belong to values such as 1,5; they do not follow unnamed row names.
        return sniff_dialect(lines, config, (";",), names)
    after = skip_lines + reader.line_num
    below = [row for row in reader if len(row) == width and has_content(row)]
    trailing_delimiter = bool(below) and not any(row[-1].strip() for row in below)
    if len(first) == width - 1 and below:
        first = [*first, ""] if trailing_delimiter else ["", *first]  # else: R's row names
    named = config.header is True
    ambiguous_row = False
    if config.header == "auto":
        named, ambiguous_row = detect_header(first, below, names)
    columns = len(first)
    if trailing_delimiter and not first[-1].strip():
        columns -= 1
    return CsvDialect(
        delimiter,
        config.decimal or _find_decimal(below or [first], delimiter),
        columns,
        after if named else skip_lines,
        [first[0].removeprefix("# "), *first[1:columns]] if named else None,
        first if ambiguous_row else None,
    )


def has_content(row: Sequence[str]) -> bool:
    """Return True if a row has at least one non-blank field."""
    return any(cell.strip() for cell in row)


def _without_lone_quotes(lines: Sequence[str], candidates: Sequence[str]) -> Sequence[str]:
    """Remove the quotes from lines that have an unpaired one, which would join them to the next line.

    This is done only if one of the ``candidates`` for the delimiter occurs equally often in every line,
    which shows that no field spans several lines.
    """
    for delimiter in candidates:
        counts = {line.count(delimiter) for line in lines if line.strip()}
        # The lines of a quoted text can have equally many spaces.
        if len(counts) == 1 and 0 not in counts and delimiter != " ":
            return [line.replace('"', "") if line.count('"') % 2 else line for line in lines]
    return lines


def _find_delimiter(lines: Sequence[str], candidates: Sequence[str]) -> str:
    """Return the delimiter that splits the most lines into the same number (2 or more) of fields."""
    rows = [_common_width(lines, delimiter)[1] for delimiter in candidates]
    return candidates[rows.index(max(rows))] if any(rows) or len(candidates) == 1 else ","


def _common_width(lines: Sequence[str], delimiter: str) -> tuple[int, int]:
    """Return the most common field count above 1, and the number of lines that have it.

    A row is weighted by the lines it spans, because the lines of a multiline field can look like
    rows under another delimiter.
    """
    reader = read_rows(lines, delimiter, strict=False)
    widths = Counter[int]()
    before = 0
    try:
        for row in reader:
            widths[len(row)] += reader.line_num - before
            before = reader.line_num
    except csv.Error:  # a field exceeds the size limit
        return 1, 0
    del widths[0], widths[1]
    return widths.most_common(1)[0] if widths else (1, 0)


def _find_decimal(rows: Iterable[Sequence[str]], delimiter: str) -> str:
    """Return the decimal separator: a comma only if some field is unambiguous evidence for it."""
    cells = [cell.strip() for row in rows for cell in row] if delimiter != "," else []
    return "," if _has_decimal_comma(cells) else "."


def _has_decimal_comma(cells: Iterable[str]) -> bool:
    """Return True if some field must have a decimal comma; 1,234 could be a thousands separator."""
    return any(DECIMAL_COMMA.fullmatch(cell) and not THOUSANDS.fullmatch(cell) for cell in cells)


def detect_header(
    first: Sequence[str], below: Sequence[Sequence[str]], known: Collection[str] = ()
) -> tuple[bool, bool]:
    """Guess whether the first row is a header.

    A header has non-numeric fields above numeric columns, or fields that do not recur below. It can
    also be numeric: pandas' default names 0, 1, 2, …, or years that ascend across the row when the
    data rows do not.

    Args:
        first: The first row.
        below: The other sampled rows.
        known: The column names that a model expects.

    Returns:
        Whether the row is a header, and whether that guess is uncertain.
    """
    if known and len(match_names(known, first)) == len(set(known)):
        return True, False
    columns = list(zip(*(row for row in below if len(row) == len(first)), strict=True))
    words = [index for index, cell in enumerate(first) if parse_number(cell) is None]
    words = [index for index in words if not is_missing_token(first[index])]
    numbers = [cell for cell in first if parse_number(cell) is not None]
    if not columns:
        return not numbers, False
    above_numbers = any(
        all(parse_number(cell) is not None or is_missing_token(cell) for cell in columns[index])
        for index in words
    )
    recurs = any(first[index] in columns[index] for index in words)
    if not numbers:
        return above_numbers or not recurs, recurs and not above_numbers
    if not _is_ascending(numbers) or sum(map(_row_ascends, below)) * 2 > len(below):
        return False, above_numbers
    if words:
        return above_numbers or not recurs, True
    fractions = any("." in cell for column in columns for cell in column)
    named = _is_consecutive(numbers) and (fractions or len(numbers) > MIN_ASCENDING_RUN)
    return named, named


def _row_ascends(row: Sequence[str]) -> bool:
    return _is_ascending([cell for cell in row if parse_number(cell) is not None])


def _is_ascending(numbers: Sequence[str]) -> bool:
    """Return True for consecutive integers, or for at least `MIN_ASCENDING_RUN` ascending numbers."""
    values = [parse_number(text) or 0.0 for text in numbers]
    rising = all(left < right for left, right in pairwise(values))
    return _is_consecutive(numbers) or (rising and len(numbers) >= MIN_ASCENDING_RUN)


def _is_consecutive(numbers: Sequence[str]) -> bool:
    if not all(text.strip().isdecimal() for text in numbers):
        return False
    values = [int(text) for text in numbers]
    return len(values) > 1 and values == list(range(values[0], values[0] + len(values)))

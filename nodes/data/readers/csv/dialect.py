"""The form of a CSV file by its first lines: what parts cells and fractions, and where rows begin."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Literal, NamedTuple

from nodes.data.config import DataConfig
from nodes.data.tables.cell_parsing import is_empty, number_of

if TYPE_CHECKING:
    from _csv import Reader

DELIMITERS = ("\t", ";", "|", ",", " ")
"""The first of them that parts most lines alike is taken. Commas stand late, as they may be decimal
ones, and spaces last, as they follow commas."""
FEWEST_IN_ORDER = 4

_FRACTION = re.compile(r"[+-]?\d*,\d+")
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")


@dataclass(frozen=True)
class CsvOptions:
    """What is known of a file before it is read: ``header`` says if its first line has names.

    The first of ``encodings`` that fits is taken, and the best of ``delimiters``. ``decimal`` is None
    if the file shall tell what stands before a number's fraction.
    """

    header: bool | Literal["auto"] = "auto"
    delimiters: Sequence[str] = DELIMITERS
    encodings: Sequence[str] = ("utf-8",)
    decimal: str | None = None

    @classmethod
    def for_training(cls, config: DataConfig) -> CsvOptions:
        """Return the format of the files to train on."""
        delimiters = (config.delimiter,) if config.delimiter is not None else DELIMITERS
        return cls(config.header, delimiters, (config.encoding or "utf-8",), config.decimal)

    @classmethod
    def for_inference(cls, config: DataConfig) -> CsvOptions:
        """Return the format of later files, which another program may have written than the first."""
        delimiter, encoding = config.delimiter, config.encoding
        return cls(
            config.header,
            (delimiter, *DELIMITERS) if delimiter is not None else DELIMITERS,
            ("utf-8", encoding) if encoding is not None else ("utf-8",),
            config.decimal,
        )


class CsvDialect(NamedTuple):
    """What the first lines of a file tell: its rows have ``width`` cells, and begin after ``skipped``
    lines.

    ``header`` has the columns' names, or is None. There may be fewer columns than cells: a delimiter at
    the end of each line makes no column. ``doubtful`` is the first line if it may be a row, or not.
    """

    delimiter: str
    decimal: str
    width: int
    columns: int
    skipped: int
    header: Sequence[str] | None
    doubtful: Sequence[str] | None


def read_rows(lines: Iterable[str], delimiter: str, *, strict: bool = True) -> Reader:
    """Return a reader of rows; if it is ``strict``, it raises an error for a quote without an end."""
    if delimiter == " ":
        lines = (line.rstrip() for line in lines)
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict)


def find_form(lines: Sequence[str], known: CsvOptions, names: Collection[str]) -> CsvDialect | None:
    """Return the form of a file by its first lines, None if there is no row in them.

    ``names`` are those that a model expects.
    """
    skipped = 0
    if lines and lines[0].lower().startswith("sep=") and len(lines[0].rstrip()) == 5:
        delimiter, skipped = lines[0][4], 1  # Excel's own way to say it
    else:
        delimiter = _find_delimiter(lines, known.delimiters)
    width, _ = _common_width(lines, delimiter)
    while lines[skipped:] and lines[skipped].startswith("#"):
        if len(next(read_rows(lines[skipped:], delimiter, strict=False))) == width:
            break  # names, as numpy.savetxt writes them
        skipped += 1
    reader = read_rows(lines[skipped:], delimiter, strict=False)
    first = next(filter(is_filled, reader), None)
    if first is None:
        return None
    after = skipped + reader.line_num
    below = [row for row in reader if len(row) == width and is_filled(row)]
    open_end = bool(below) and not any(row[-1].strip() for row in below)
    if len(first) == width - 1 and below:
        first = [*first, ""] if open_end else ["", *first]  # or rows have names, as R writes them
    named, doubtful = known.header is True, False
    if known.header == "auto":
        named, doubtful = holds_names(first, below, names)
    columns = len(first) - (open_end and not first[-1].strip())
    return CsvDialect(
        delimiter,
        known.decimal or _find_decimal(below or [first], delimiter),
        max(width, len(first)),
        columns,
        after if named else skipped,
        [first[0].removeprefix("# "), *first[1:columns]] if named else None,
        first if doubtful else None,
    )


def is_filled(row: Sequence[str]) -> bool:
    """Return True if a row has a cell that is not empty."""
    return any(cell.strip() for cell in row)


def _find_delimiter(lines: Sequence[str], among: Sequence[str]) -> str:
    """Return the delimiter that parts most lines into equally many cells, at least two."""
    rows = [_common_width(lines, delimiter)[1] for delimiter in among]
    return among[rows.index(max(rows))] if any(rows) or len(among) == 1 else ","


def _common_width(lines: Sequence[str], delimiter: str) -> tuple[int, int]:
    """Return the number of cells that most lines have, if over one, and how many lines those are.

    A row counts for each line that it spans: the lines of a text in a cell may look like rows too.
    """
    reader, widths, before = read_rows(lines, delimiter, strict=False), Counter[int](), 0
    try:
        for row in reader:
            widths[len(row)] += reader.line_num - before
            before = reader.line_num
    except csv.Error:  # a cell is too long to be one
        return 1, 0
    del widths[0], widths[1]
    return widths.most_common(1)[0] if widths else (1, 0)


def _find_decimal(rows: Iterable[Sequence[str]], delimiter: str) -> str:
    """Return what stands before a number's fraction: a comma only if the rows leave no doubt."""
    cells = [cell.strip() for row in rows for cell in row] if delimiter != "," else []
    return "," if has_fractions(cells) else "."


def has_fractions(cells: Iterable[str]) -> bool:
    """Return True if a cell surely has a comma before its fraction; in 1,234 it may part thousands."""
    return any(_FRACTION.fullmatch(cell) and not _THOUSANDS.fullmatch(cell) for cell in cells)


def holds_names(
    first: Sequence[str], below: Sequence[Sequence[str]], known: Collection[str] = ()
) -> tuple[bool, bool]:
    """Return if the first row names the columns, and if that is in doubt.

    ``known`` are the names that a model expects. Names are words above numbers, or words that do
    not come again below. They may also be numbers: those that pandas gives to columns without a name,
    or years, which rise from column to column while those of the rows below do not.
    """
    if known and set(known) <= set(first):
        return True, False
    columns = list(zip(*(row for row in below if len(row) == len(first)), strict=True))
    words = [place for place, cell in enumerate(first) if number_of(cell) is None]
    words = [place for place in words if not is_empty(first[place])]
    numbers = [cell for cell in first if number_of(cell) is not None]
    if not columns:
        return not numbers, False
    above_numbers = any(
        all(number_of(cell) is not None or is_empty(cell) for cell in columns[place])
        for place in words
    )
    again = any(first[place] in columns[place] for place in words)
    if not numbers:
        return above_numbers or not again, again and not above_numbers
    if not _in_order(numbers) or sum(map(_rises, below)) * 2 > len(below):
        return False, above_numbers
    if words:
        return above_numbers or not again, True
    fractions = any("." in cell for column in columns for cell in column)
    named = _counts(numbers) and (fractions or len(numbers) > FEWEST_IN_ORDER)
    return named, named


def _rises(row: Sequence[str]) -> bool:
    return _in_order([cell for cell in row if number_of(cell) is not None])


def _in_order(numbers: Sequence[str]) -> bool:
    """Return True if numbers count on by one, or if there are many and each is over the one before."""
    values = [number_of(text) or 0.0 for text in numbers]
    rising = all(one < other for one, other in pairwise(values))
    return _counts(numbers) or (rising and len(numbers) >= FEWEST_IN_ORDER)


def _counts(numbers: Sequence[str]) -> bool:
    if not all(text.strip().isdecimal() for text in numbers):
        return False
    values = [int(text) for text in numbers]
    return len(values) > 1 and values == list(range(values[0], values[0] + len(values)))

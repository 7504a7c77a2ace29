"""Recognizes numbers, booleans, dates and missing values in cells of text."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.readers.tabular import database

MISSING_TOKENS = frozenset(
    {"", "na", "n/a", "#n/a", "<na>", "nan", "-nan", "null", "none", "nil", "?", "-", "--", "."}
)
"""Lowercase spellings of a missing number. In a column of text, only "" is missing."""
MAX_EXACT_INTEGER = 1 << 53
"""From here on, a float64 stands for several integers."""
TIMESTAMP = pa.timestamp("us")
ISO = "%Y-%m-%d"

_NUMBER = r"(?i)^[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|inf|infinity)$"
_CODE = r"^[+-]?0\d|^\d+[eE]\d+$|^\d{19,}$"
_MAYBE_DATE = re.compile(r"\d[-/.:T]\d|[a-z]{3}.{1,8}\d\d", re.IGNORECASE)
_DAYS = (
    *(ISO, "%Y/%m/%d", "%Y.%m.%d", "%Y-%m", "%Y%m%dT%H%M", "%Y%m%dT%H%M%S", "%Y%m%dT%H%M%SZ"),
    *("%m/%d/%y", "%d/%m/%y", "%m/%d/%Y", "%d/%m/%Y", "%m-%d-%Y", "%d-%m-%Y"),
    *("%d.%m.%y", "%d.%m.%Y", "%d-%b-%y", "%d-%b-%Y", "%d %b %Y", "%d %B %Y"),
    *("%b %d, %Y", "%B %d, %Y", "%b %d %Y", "%B %d %Y", "%b %Y", "%B %Y", "%b-%Y"),
    *("%a, %d %b %Y", "%a %b %d %H:%M:%S %Y", "%a %b %d %H:%M:%S %z %Y", ""),
)
"""Date formats without their time of day, preferred ones first; "" is a time of day alone."""
_TIMES = ("%H:%M", "%H:%M:%S", "%H:%M:%S.%f", "%I:%M %p", "%I:%M:%S %p")


def parse_number(text: str) -> float | None:
    """Parse a float, which may be infinite or NaN; return None if ``text`` is not a number."""
    if not text.isascii() or "_" in text:  # float() would parse 1_1 as 11
        return None
    try:
        return float(text)
    except ValueError:
        return None


def is_missing_token(text: str) -> bool:
    """Return True if ``text`` denotes a missing value in a numeric column."""
    return text.strip().lower() in MISSING_TOKENS


def null_where(mask: pa.Array, values: pa.Array) -> pa.Array:
    """Return ``values`` with nulls where ``mask`` is true."""
    if not pc.any(mask).as_py():
        return values
    return pc.if_else(mask, pa.scalar(None, values.type), values)


def without_missing(cells: pa.Array) -> pa.Array:
    """Strip strings, and replace the `MISSING_TOKENS` with nulls."""
    cells = pc.utf8_trim_whitespace(cells)
    return null_where(pc.is_in(pc.ascii_lower(cells), pa.array(sorted(MISSING_TOKENS))), cells)


def normalize_text(cells: pa.Array) -> pa.Array:
    """Strip strings, and replace "" with null and "3.0" with "3", as pandas writes integers."""
    cells = pc.utf8_trim_whitespace(cells)
    if contains(cells, "."):
        cells = pc.replace_substring_regex(cells, r"^(-?(?:0|[1-9]\d*))\.0*$", r"\1")
    return null_where(pc.equal(cells, ""), cells)


def contains(cells: pa.Array, character: str) -> bool:
    """Return False if no string has an ASCII character. Much faster than a search per string."""
    data = cells.buffers()[2]
    return data is not None and character.encode() in data.to_pybytes()


def any_match(cells: pa.Array, pattern: str) -> bool:
    """Return True if a regular expression matches in some string."""
    return bool(pc.any(pc.match_substring_regex(cells, pattern)).as_py())


def has_codes(cells: pa.Array) -> bool:
    """Return True if some string, such as 007 or 1E2, would lose its identity as a number."""
    return any_match(cells, _CODE)


def loses_digits(cells: pa.Array, numbers: pa.Array) -> bool:
    """Return True if parsing strings as ``numbers`` may have rounded an integer, such as an id."""
    if not pa.types.is_floating(numbers.type):
        return False
    large = pc.greater_equal(pc.abs(numbers), float(MAX_EXACT_INTEGER))
    return any_match(cells.filter(large), r"^\s*-?\d{16,20}\s*$")


def cast_numbers(cells: pa.Array, *, integers: bool) -> pa.Array | None:
    """Parse strings as int64, if ``integers`` and possible, or float64; None if one is no number."""
    if integers and not any(contains(cells, character) for character in ".xX"):  # 0x1F is a code
        with contextlib.suppress(pa.ArrowInvalid):
            return cells.cast(pa.int64())
    try:
        return cells.cast(pa.float64())
    except pa.ArrowInvalid:
        return None


def parse_numbers(cells: pa.Array, *, integers: bool = True) -> pa.Array:
    """Parse stripped strings as int64 or float64, with nulls for those that are not numbers."""
    numbers = null_where(pc.invert(pc.match_substring_regex(cells, _NUMBER)), cells)
    return cast_numbers(numbers, integers=integers)


def parse_booleans(cells: pa.Array) -> pa.Array:
    """Parse stripped strings as true or false in any case, with nulls for all others."""
    return pc.index_in(pc.ascii_lower(cells), pa.array(["false", "true"])).cast(pa.bool_())


def parse_dates(cells: pa.Array, day: str) -> pa.Array:
    """Parse stripped strings as timestamps, with nulls for all others.

    Args:
        cells: Dates, each with an optional time of day. A time with an offset is converted to UTC.
        day: The `strptime` format of the date. ISO 8601 is always accepted too.
    """
    with contextlib.suppress(pa.ArrowInvalid):
        return cells.cast(TIMESTAMP)
    return _parse_dates(cells, [day])[0]


def find_date_formats(cells: pa.Array) -> list[str]:
    """Return the formats that parse the most strings, best first; none unless that is over half."""
    if 2 * sum(bool(_MAYBE_DATE.search(text)) for text in cells.to_pylist()) <= len(cells):
        return []
    with contextlib.suppress(pa.ArrowInvalid):
        cells.cast(TIMESTAMP)
        return [ISO]
    counts = [len(dates) - dates.null_count for dates in _parse_dates(cells, _DAYS)]
    if not any_match(cells, r"(^|\.)0\d|:"):  # 1.2.10 is more often a version than a date
        counts[_DAYS.index("%d.%m.%y")] = 0
    best = max(counts)
    return [day for day, n in zip(_DAYS, counts, strict=True) if n == best and 2 * n > len(cells)]


def swap_day_and_month(day: str) -> str | None:
    """Return the format with which a date such as 1/2/2024 could also be read, if there is one."""
    swapped = day[3:5] + day[2:3] + day[:2] + day[5:]
    return swapped if swapped != day and swapped in _DAYS else None


def _parse_dates(cells: pa.Array, days: Sequence[str]) -> list[pa.Array]:
    """Parse strings once with each of the formats ``days``."""
    is_iso = r"regexp_matches(s, '^\d{4}-\d\d?-') AND try_cast(s AS DATE) IS NOT NULL"
    iso = f"CASE WHEN {is_iso} THEN try_cast(s AS TIMESTAMPTZ) END"
    columns = []
    for day in days:
        formats = filter(
            None, [day, *(f"{day} {time}".strip() for time in _TIMES if "H" not in day)]
        )
        parsed = f"try_strptime(s, [{', '.join(map(database.literal, formats))}])::TIMESTAMP"
        if "H" not in day:  # not in the list, where %z would make DuckDB accept February 30
            zoned = database.literal(f"{day} %H:%M:%S %z".strip())
            parsed = f"coalesce({parsed}, try_strptime(s, {zoned})::TIMESTAMP)"
        # %Y also matches one or two digits, as in the version number 1.2.3.
        plausible = f"CASE WHEN year({parsed}) BETWEEN 1000 AND 9999 THEN {parsed} END"
        columns.append(f"coalesce({plausible}, ({iso})::TIMESTAMP)")
    with database.connect() as connection:
        connection.register("cells", pa.table({"s": cells}))
        result = connection.sql(f"SELECT {', '.join(columns)} FROM cells").to_arrow_table()
    return [column.combine_chunks() for column in result.columns]

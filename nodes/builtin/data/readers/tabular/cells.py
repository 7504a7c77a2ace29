"""Parses numbers, booleans, dates and missing values in cells of text.

This module defines how values are spelled. Which of them a column holds is decided by
`pipeline.inference`.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.encoded import Mask
from nodes.builtin.data.readers.tabular import database
from paramserver.base import Doubles

MISSING_TOKENS = frozenset(
    {"", "na", "n/a", "#n/a", "<na>", "nan", "-nan", "null", "none", "nil", "?", "-", "--", "."}
)
"""Lowercase spellings of a missing number. In a column of text, only "" is missing."""
MAX_EXACT_INTEGER = 1 << 53
"""The magnitude from which a float64 can no longer represent every integer."""
TIMESTAMP = pa.timestamp("us")
INSTANT = pa.timestamp("us", "UTC")
"""The type of timestamps that were stored with a time zone."""
ISO = "%Y-%m-%d"
UNIX = "%s"
"""The format of times that are numbers, which count a `TimeUnit` since 1970 in UTC."""
TimeUnit = Literal["seconds", "milliseconds", "microseconds", "nanoseconds"]
TICKS: dict[TimeUnit, float] = {
    "seconds": 1,
    "milliseconds": 1e3,
    "microseconds": 1e6,
    "nanoseconds": 1e9,
}
"""The length of one second in each time unit."""
ANY_ZONE = "any"
"""The time zone of an `INSTANT`. Parquet files and queries do not keep the original one."""

PROBED_CELLS = 100
"""The number of cells on which a cast is tried first, because Arrow is slow to reject many cells."""

# Building these arguments would take longer than applying them to a short column.
_TO_INTEGERS = pc.CastOptions(pa.int64())
_TO_FLOATS = pc.CastOptions(pa.float64())
_EMPTY = pa.scalar("")
_MISSING_TOKENS = pa.array(sorted(MISSING_TOKENS))
_NUMBER = re.compile(r"(?i)^[+-]?((\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?|inf|infinity|nan)$", re.ASCII)
Decimal = Literal[".", ","]

_SYMBOLS = r"[\p{Sc}%\s\p{Zs}'’]"

_SEPARATE_NUMBERS = r"\d[\s\p{Zs}'’]+(\d\d?|\d{4,})(\D|$)"
"""Matches 5'11 and "3 14", but not the groups of 1'200 and "1 200"."""

_GROUPED = {
    ".": r"^[+-]?[1-9]\d{0,2}(,\d{2,3})*,\d{3}(\.\d*)?$",
    ",": r"^[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?$",
}
_CODE = r"^[+-]?0\d|^\d+[eE]\d+$|^\d{19,}$"
_MAYBE_DATE = re.compile(r"\d[-/.:T]\d|[a-z]{3}.{1,8}\d\d", re.IGNORECASE)
_ZONE = (
    r"(?::\d\d|T\d{4,6})(?:\.\d+)? ?(?P<zone>Z|[+-]\d\d(?::?\d\d)?|[A-Za-z][\w/]{2,})(?: \d{4})?$"
)
_DAYS = (
    *(ISO, "%Y/%m/%d", "%Y.%m.%d", "%Y-%m", "%Y%m%dT%H%M", "%Y%m%dT%H%M%S", "%Y%m%dT%H%M%SZ"),
    *("%m/%d/%y", "%d/%m/%y", "%m/%d/%Y", "%d/%m/%Y", "%m-%d-%Y", "%d-%m-%Y"),
    *("%d.%m.%y", "%d.%m.%Y", "%d-%b-%y", "%d-%b-%Y", "%d %b %Y", "%d %B %Y"),
    *("%b %d, %Y", "%B %d, %Y", "%b %d %Y", "%B %d %Y", "%b %Y", "%B %Y", "%b-%Y"),
    *("%a, %d %b %Y", "%a %b %d %H:%M:%S %Y", "%a %b %d %H:%M:%S %z %Y", "%A, %d-%b-%y"),
    *("%d/%b/%Y", "%d/%b/%Y:%H:%M:%S", "%d/%b/%Y:%H:%M:%S %z", "[%d/%b/%Y:%H:%M:%S %z]"),
    *("[%d/%b/%Y:%H:%M:%S", "%d/%b/%Y:%H:%M:%S.%f", "%a %b %d %H:%M:%S.%f %Y", "%a, %d-%b-%Y", ""),
)
"""Date formats without their time of day, preferred ones first; "" is a time of day alone."""
_TIMES = (
    "%H:%M",
    "%H:%M:%S",
    "%H:%M:%S.%f",
    "%I:%M %p",
    "%I:%M:%S %p",
    "%H:%M:%S GMT",
    "%H:%M:%S UTC",
)
_DURATION = r"^(?P<days>-?\d+) days?,? \+?(?P<h>\d\d?):(?P<m>\d\d):(?P<s>\d\d(?:\.\d+)?)$"
"""Matches a duration as pandas writes it. Only the days have a sign: "-1 days +23:00:00" is -1 hour."""


def parse_number(text: str) -> float | None:
    """Parse one cell as a float, which may be infinite or NaN; return None if it is not a number."""
    if not text.isascii():
        return None
    text = text.strip()
    return float(text) if _NUMBER.match(text) else None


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
    return null_where(pc.is_in(pc.ascii_lower(cells), _MISSING_TOKENS), cells)


def strip(cells: pa.Array) -> pa.Array:
    """Strip strings, and replace "" with null."""
    cells = pc.utf8_trim_whitespace(cells)
    return null_where(pc.equal(cells, _EMPTY), cells)


def to_text(values: pa.Array) -> pa.Array:
    """Return scalars of any type as stripped strings that do not depend on the file format.

    An empty string becomes null, and both 3.0 and "3.0" become "3", as pandas writes integers.
    """
    if pa.types.is_boolean(values.type):
        return pc.if_else(values, "True", "False")
    if pa.types.is_timestamp(values.type):
        values = values.cast(pa.timestamp(values.type.unit))
        return pc.replace_substring_regex(values.cast(pa.string()), r"( 00:00:00)?\.0+$", "")
    if pa.types.is_floating(values.type):
        values = null_where(pc.is_nan(values), values).cast(pa.float64())
        exact = pc.less(pc.abs(values), float(MAX_EXACT_INTEGER))  # else it could pass for an id
        integers = pc.if_else(pc.and_(pc.equal(values, pc.floor(values)), exact), values, None)
        return pc.coalesce(integers.cast(pa.int64()).cast(pa.string()), values.cast(pa.string()))
    cells = strip(values.cast(pa.string()))
    if contains(cells, "."):
        return pc.replace_substring_regex(cells, r"^(-?(?:0|[1-9]\d*))\.0*$", r"\1")
    return cells


def contains(cells: pa.Array, character: str) -> bool:
    """Return False if the ASCII ``character`` occurs in none of the strings.

    This searches the array's whole buffer, which is much faster than a search per string. For a slice
    of an array, it may therefore return True because of a string outside the slice.
    """
    data = cells.buffers()[2]
    return data is not None and character.encode() in data.to_pybytes()


def any_match(cells: pa.Array, pattern: str) -> bool:
    """Return True if a regular expression matches in some string."""
    return bool(pc.any(pc.match_substring_regex(cells, pattern)).as_py())


def cast_numbers(cells: pa.Array, *, integers: bool) -> pa.Array | None:
    """Parse plain numbers quickly. Return None if a string is neither a number nor a missing value.

    The result is int64 if ``integers`` is true and that is possible, and float64 otherwise.
    """
    if len(cells) > PROBED_CELLS and cast_numbers(cells[:PROBED_CELLS], integers=False) is None:
        return None
    integers = integers and not any(contains(cells, one) for one in ".xX")  # 0x1F is a code
    targets = (_TO_INTEGERS, _TO_FLOATS) if integers else (_TO_FLOATS,)
    for cleaned in (False, True):
        cells = without_missing(cells) if cleaned else cells
        for target in targets:
            with contextlib.suppress(pa.ArrowInvalid):
                return pc.call_function("cast", [cells], target)
    return None


def exact_numbers(cells: pa.Array) -> pa.Array | None:
    """Parse strings like `cast_numbers`, but return None if that would round a long integer."""
    numbers = cast_numbers(cells, integers=True)
    if numbers is None or pa.types.is_integer(numbers.type):
        return numbers
    large = cells.filter(pc.greater_equal(pc.abs(numbers), float(MAX_EXACT_INTEGER)))
    return None if any_match(large, r"^\s*[+-]?0*\d{16,20}\s*$") else numbers


def to_native(cells: pa.Array, day: str | None = None) -> pa.Array | None:
    """Convert a column of strings to numbers, booleans or dates, if that loses no information.

    The strings are parsed as dates if their format ``day`` is given. The result is None if any string
    cannot be converted, or is a code such as 007 or 1E2 whose spelling matters.
    """
    present = without_missing(cells)
    if present.null_count == len(present):
        return pa.nulls(len(present))
    if day is not None:
        values = parse_dates(present, day)
    elif any_match(present, _CODE) or (values := exact_numbers(present)) is None:
        values = parse_booleans(present)
    return values if values.null_count == present.null_count else None


def parse_booleans(cells: pa.Array) -> pa.Array:
    """Parse stripped strings as true or false in any case, with nulls for all others."""
    return pc.index_in(pc.ascii_lower(cells), pa.array(["false", "true"])).cast(pa.bool_())


def parse_dates(cells: pa.Array, day: str) -> pa.Array:
    """Parse stripped strings as timestamps, with null for each string that is not a date.

    Args:
        cells: Dates, each with an optional time of day. A time with an offset is converted to UTC.
        day: The `strptime` format of the date. ISO 8601 is always accepted too.
    """
    with contextlib.suppress(pa.ArrowInvalid):
        return without_missing(cells).cast(TIMESTAMP)
    return _parse_dates(cells, [day])[0]


def time_zones(dates: pa.Array) -> pa.Array:
    """Return the time zone of each stripped string: an offset such as "+0200", a name, or ""."""
    if not any_match(dates, _ZONE):  # much faster than extracting
        return pa.repeat("", len(dates))
    found = pc.extract_regex(dates, _ZONE)
    zones = pc.dictionary_encode(pc.struct_field(found, "zone").fill_null(""))
    names = [re.sub("^(Z|UTC|GMT)$", "+00", one) for one in zones.dictionary.to_pylist()]
    names = [one.replace(":", "").ljust(5, "0") if one[1:2].isdigit() else one for one in names]
    return pa.array(names).take(zones.indices)


def find_date_formats(cells: pa.Array) -> list[str]:
    """Return the date formats that parse the most strings, in order of preference.

    The result is empty unless these formats parse more than half of the strings.
    """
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


def matches(strings: pa.Array, pattern: str) -> Mask:
    """Return a mask of the strings that contain a match of an RE2 pattern."""
    return to_mask(pc.match_substring_regex(strings, pattern))


def to_mask(booleans: pa.Array) -> Mask:
    """Convert an Arrow boolean array to NumPy, with False for null."""
    mask: Mask = booleans.fill_null(False).to_numpy(zero_copy_only=False)
    return mask


def to_doubles(numbers: pa.Array) -> Doubles:
    """Convert an Arrow array of numbers to float64, with NaN for null. It may be read-only."""
    if numbers.type not in (pa.float64(), pa.int64()):  # NumPy converts those with less overhead
        numbers = numbers.cast(pa.float64(), safe=False)
    return np.asarray(numbers.to_numpy(zero_copy_only=False), np.float64)


def missing_tokens(strings: pa.Array) -> Mask:
    """Return a mask of the trimmed strings that denote a missing number or date."""
    return to_mask(without_missing(strings).is_null())


def parse_numbers(strings: pa.Array, decimal: Decimal | None = None, unit: str = "") -> Doubles:
    """Parse trimmed strings as float64, with NaN for those that are not numbers.

    Args:
        strings: The cells. "true" and "false" are 1 and 0, and a duration is in seconds.
        decimal: The decimal separator of formatted numbers, which may have currency and percent
            signs, thousands separators, and parentheses if negative. None accepts only plain numbers.
        unit: A suffix to ignore, such as "kg".
    """
    if unit:
        strings = pc.utf8_rtrim_whitespace(
            pc.replace_substring_regex(strings, f"{re.escape(unit)}$", "")
        )
    if decimal is not None:
        strings = null_where(pc.match_substring_regex(strings, _SEPARATE_NUMBERS), strings)
        strings = pc.replace_substring_regex(strings, _SYMBOLS, "")
        strings = pc.replace_substring_regex(strings, r"^\((.*)\)$|^−(.*)$", r"-\1\2")
        ungrouped = pc.replace_substring(strings, "," if decimal == "." else ".", "")
        strings = pc.if_else(matches(strings, _GROUPED[decimal]), ungrouped, strings)
        if decimal == ",":
            strings = pc.if_else(matches(strings, r"\."), None, strings)
            strings = pc.replace_substring(strings, ",", ".")
    numbers = pc.if_else(matches(strings, _NUMBER.pattern), strings, None).cast(pa.float64())
    values = to_doubles(pc.coalesce(numbers, parse_booleans(strings).cast(pa.float64())))
    if unit or not contains(strings, "d"):
        return values
    # pandas leaves out the time if all durations that it writes together are whole days.
    strings = pc.replace_substring_regex(strings, "days?$", "days 00:00:00")
    parts = pc.extract_regex(strings, _DURATION).flatten()
    days, hours, minutes, seconds = map(to_doubles, parts)
    return np.fmax(values, ((days * 24 + hours) * 60 + minutes) * 60 + seconds)


def to_seconds(moments: pa.Array) -> Doubles:
    """Convert Arrow timestamps, dates or times to seconds since 1970 in UTC, or since midnight."""
    if pa.types.is_date(moments.type):
        moments = moments.cast(pa.timestamp("s"))
    per_second = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}[moments.type.unit]
    ticks = moments.view(pa.int32() if moments.type.bit_width == 32 else pa.int64())
    # Whole seconds, so that a value does not depend on the resolution of its source.
    seconds = ticks.fill_null(0).to_numpy() // per_second
    return np.asarray(np.where(to_mask(ticks.is_null()), np.nan, seconds))

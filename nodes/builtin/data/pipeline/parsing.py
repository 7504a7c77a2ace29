"""Converts Arrow arrays to NumPy, and parses formatted numbers such as "$1,200.50"."""

from __future__ import annotations

import re
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.pipeline.values import Mask
from nodes.builtin.data.readers.tabular import cells
from paramserver.base.arrays import Doubles

Decimal = Literal[".", ","]

_SYMBOLS = r"[\p{Sc}%\s\p{Zs}'’]"
_SEPARATE_NUMBERS = r"\d[\s\p{Zs}'’]+(\d\d?|\d{4,})(\D|$)"
"""Matches 5'11 and "3 14", but not the groups of 1'200 and "1 200"."""
_GROUPED = {
    ".": r"^[+-]?[1-9]\d{0,2}(,\d{2,3})*,\d{3}(\.\d*)?$",
    ",": r"^[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?$",
}


def matches(strings: pa.Array, pattern: str) -> Mask:
    """Return a mask of the strings that contain a match of an RE2 pattern."""
    return to_mask(pc.match_substring_regex(strings, pattern))


def to_mask(booleans: pa.Array) -> Mask:
    """Convert an Arrow boolean array to NumPy, with False for null."""
    mask: Mask = booleans.fill_null(False).to_numpy(zero_copy_only=False)
    return mask


def to_doubles(numbers: pa.Array) -> Doubles:
    """Convert an Arrow array of numbers to float64, with NaN for null. It may be read-only."""
    values: Doubles = numbers.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    return values


def missing_tokens(strings: pa.Array) -> Mask:
    """Return a mask of the trimmed strings that denote a missing number or date."""
    return to_mask(cells.without_missing(strings).is_null())


def parse_numbers(strings: pa.Array, decimal: Decimal | None = None, unit: str = "") -> Doubles:
    """Parse trimmed strings as float64, with NaN for those that are not numbers.

    Args:
        strings: The cells. "true" and "false" are 1 and 0.
        decimal: The decimal separator of formatted numbers, which may have currency and percent
            signs, thousands separators, and parentheses if negative. None accepts only plain numbers.
        unit: A suffix to ignore, such as "kg".
    """
    if unit:
        strings = pc.utf8_rtrim_whitespace(
            pc.replace_substring_regex(strings, f"{re.escape(unit)}$", "")
        )
    if decimal is not None:
        strings = cells.null_where(pc.match_substring_regex(strings, _SEPARATE_NUMBERS), strings)
        strings = pc.replace_substring_regex(strings, _SYMBOLS, "")
        strings = pc.replace_substring_regex(strings, r"^\((.*)\)$|^−(.*)$", r"-\1\2")
        ungrouped = pc.replace_substring(strings, "," if decimal == "." else ".", "")
        strings = pc.if_else(matches(strings, _GROUPED[decimal]), ungrouped, strings)
        if decimal == ",":
            strings = pc.if_else(matches(strings, r"\."), None, strings)
            strings = pc.replace_substring(strings, ",", ".")
    numbers = cells.parse_numbers(strings, integers=False)
    return to_doubles(pc.coalesce(numbers, cells.parse_booleans(strings).cast(pa.float64())))


def to_seconds(moments: pa.Array) -> Doubles:
    """Convert Arrow timestamps, dates or times to seconds since 1970 in UTC, or since midnight."""
    if pa.types.is_date(moments.type):
        moments = moments.cast(pa.timestamp("s"))
    per_second = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}[moments.type.unit]
    ticks = moments.view(pa.int32() if moments.type.bit_width == 32 else pa.int64())
    # Whole seconds, so that a value does not depend on the resolution of its source.
    seconds = ticks.fill_null(0).to_numpy() // per_second
    return np.where(to_mask(ticks.is_null()), np.nan, seconds)

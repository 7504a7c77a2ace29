"""Recognizes numbers, missing values and dates in table cells."""

from __future__ import annotations

import re
from collections.abc import Sequence

MISSING_TOKENS = frozenset(
    {"", "na", "n/a", "#n/a", "<na>", "nan", "-nan", "null", "none", "nil", "?", "-", "--", "."}
)
"""Lowercase spellings of a missing number. In a string column, only "" is missing."""
BOOLEANS = {"true": 1.0, "false": 0.0}

_MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_TIME = (
    r"\d{1,2}:\d{2}(?::\d{2}(?:[.,]\d+)?)?(?:\s?[ap]\.?m\.?)?(?:\s?(?:z|utc|gmt|[+-]\d{2}:?\d{2}))?"
)
_DAY = (
    r"\d{4}([-/.])\d{1,2}\1\d{1,2}"  # 2024-01-31
    r"|\d{1,2}([-/.])\d{1,2}\2(?:\d{4}|\d{2})"  # 31.1.2024, 1/31/24
    rf"|\d{{1,2}}(?:st|nd|rd|th)?[-\s]{_MONTH},?[-\s]\d{{2,4}}"  # 31 January 2024
    rf"|{_MONTH}\s\d{{1,2}}(?:st|nd|rd|th)?,?\s\d{{4}}"  # January 31, 2024
    r"|\d{8}t\d{4,6}z?"  # 20240131T2359
    rf"|{_MONTH}\s+\d{{1,2}}\s{_TIME}\s\d{{4}}"  # Jan 31 23:59:00 2024
    rf"|{_MONTH}[-\s]\d{{4}}|\d{{4}}-\d{{2}}|\d{{4}}-w\d{{2}}(?:-\d)?"  # Jan 2024, 2024-01, 2024-W05
)
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,?\s)?"
_DATE = re.compile(rf"{_WEEKDAY}(?:{_DAY})(?:(?:t|,?\s){_TIME})?|{_TIME}", re.IGNORECASE)


def parse_number(text: str, decimal: str = ".") -> float | None:
    """Parse a float, which may be infinite or NaN; return None if ``text`` is not a number."""
    if not text.isascii() or "_" in text:  # float() would parse 1_1 as 11
        return None
    if decimal != "." and decimal in text:
        if "." in text:
            return None
        text = text.replace(decimal, ".")
    try:
        return float(text)
    except ValueError:
        return None


def is_missing_token(text: str) -> bool:
    """Return True if ``text`` denotes a missing value in a numeric column."""
    return text.strip().lower() in MISSING_TOKENS


def mostly_dates(strings: Sequence[str]) -> bool:
    """Return True if more than half of the strings are dates or times."""
    dates = sum(_DATE.fullmatch(text.strip()) is not None for text in strings)
    return 2 * dates > len(strings)

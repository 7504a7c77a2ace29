"""What the text of one cell means: a number, nothing, a date."""

from __future__ import annotations

import re
from collections.abc import Sequence

EMPTY_WORDS = frozenset(
    {"", "na", "n/a", "#n/a", "<na>", "nan", "-nan", "null", "none", "nil", "?", "-", "--", "."}
)
"""What programs write for a missing number, in lower case. Among texts, all but "" are texts."""
TRUTH = {"true": 1.0, "false": 0.0}

_MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_STEP = (
    r"\d{1,2}:\d{2}(?::\d{2}(?:[.,]\d+)?)?(?:\s?[ap]\.?m\.?)?(?:\s?(?:z|utc|gmt|[+-]\d{2}:?\d{2}))?"
)
_DAY = (
    r"\d{4}([-/.])\d{1,2}\1\d{1,2}"  # 2024-01-31
    r"|\d{1,2}([-/.])\d{1,2}\2(?:\d{4}|\d{2})"  # 31.1.2024, 1/31/24
    rf"|\d{{1,2}}(?:st|nd|rd|th)?[-\s]{_MONTH},?[-\s]\d{{2,4}}"  # 31 January 2024
    rf"|{_MONTH}\s\d{{1,2}}(?:st|nd|rd|th)?,?\s\d{{4}}"  # January 31, 2024
    r"|\d{8}t\d{4,6}z?"  # 20240131T2359
    rf"|{_MONTH}\s+\d{{1,2}}\s{_STEP}\s\d{{4}}"  # Jan 31 23:59:00 2024
    rf"|{_MONTH}[-\s]\d{{4}}|\d{{4}}-\d{{2}}|\d{{4}}-w\d{{2}}(?:-\d)?"  # Jan 2024, 2024-01, 2024-W05
)
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,?\s)?"
_DATE = re.compile(rf"{_WEEKDAY}(?:{_DAY})(?:(?:t|,?\s){_STEP})?|{_STEP}", re.IGNORECASE)


def number_of(text: str, decimal: str = ".") -> float | None:
    """Return the number that a text is, which may be infinite; None if it is none."""
    if not text.isascii() or "_" in text:  # Python would take 1_1 for 11
        return None
    if decimal != "." and decimal in text:
        if "." in text:
            return None
        text = text.replace(decimal, ".")
    try:
        return float(text)
    except ValueError:
        return None


def is_empty(text: str) -> bool:
    """Return True if a text in a column of numbers stands for a missing one."""
    return text.strip().lower() in EMPTY_WORDS


def are_dates(strings: Sequence[str]) -> bool:
    """Return True if most of the texts are days or times."""
    dates = sum(_DATE.fullmatch(text.strip()) is not None for text in strings)
    return 2 * dates > len(strings)

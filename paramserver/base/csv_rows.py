"""Formats rows of CSV whose text stays text in a spreadsheet."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from types import SimpleNamespace

_FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r")
"""The characters that OWASP lists for CSV injection."""
_NUMBER = re.compile(r"[+-][.,]?\d[\d.,]*([eE][+-]?\d+)?", re.ASCII)


def escape_formula(cell: object) -> object:
    """Put an apostrophe before a text that starts like a formula, and is no number."""
    if isinstance(cell, str) and cell.startswith(_FORMULA_STARTS) and not _NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell


def format_csv_row(cells: Iterable[object]) -> str:
    """Return one line of CSV, with its line feed. Pass a user's text through `escape_formula` first."""
    line: str = csv.writer(SimpleNamespace(write=str), lineterminator="\n").writerow(cells)
    return line

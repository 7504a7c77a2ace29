"""Compares the numbers in the lines that runs have printed or written. It does no I/O.

A line's *template* is its text without its numbers, such as "epoch # loss # took #". If a number
differs between two undisturbed runs, its column is ignored in all lines of that template. A rounded
duration can still be equal twice, so a number that is labeled as a time, a speed or an amount of memory
is never read at all.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

_NUMBER = r"(?:[-+]?\d+(?:\.\d+)?(?:e[-+]?\d+)?|-?\b(?:nan|inf)\b)"
_LABEL = (
    r"(?<![a-z])(?:(?:run|wall)?time|timestamp|elapsed|took|eta|duration|remaining|speed|throughput"
    r"|ms|secs?|seconds?|minutes|hours|[sf]ps|mem|memory|pid)(?![a-z])"
)
_UNIT = r"(?:[mµun]?s|secs?|seconds?|m|mins?|minutes?|h|hours?|[kmg]i?b|[a-z]*/s(?:ec)?)"
_UNREPEATABLE = re.compile(
    r"\d{4}[-/]\d\d[-/]\d\d|\d{8}[-_]\d{6}|\d+(?::\d\d)+(?:[.,]\d+)?"  # dates and times of day
    rf"|{_LABEL}[a-z_/]*[\s:='\"]*{_NUMBER}(?:\s*\(\s*{_NUMBER}\))?"  # as in "Time 0.3 (0.2)"
    rf"|{_NUMBER} ?{_UNIT}(?![a-z_/=:]| +\d)",  # in "loss 2.5 min 0.1", "min" is no unit
    re.IGNORECASE,
)
_NUMBERS = re.compile(_NUMBER, re.IGNORECASE)
_PROGRESS_BAR = re.compile(r"%\||━|\dit \[")


class TextLine(NamedTuple):
    """A line, and the number of steps after which it was printed. In a file, that is 0."""

    text: str
    step: int = 0


class Mismatch(NamedTuple):
    """A line of the undisturbed run that another run lacks.

    Attributes:
        expected: The line.
        found: The line with other numbers that stands in its place, if there is one.
        is_first: True if no earlier line has the same text, apart from its numbers.
        is_last: True if no later line has that text.
    """

    expected: TextLine
    found: str | None
    is_first: bool
    is_last: bool


class _Row(NamedTuple):
    line: TextLine
    numbers: list[str]


def is_timing(name: str) -> bool:
    """Return True if a metric's name suggests a time, a speed or an amount of memory."""
    return re.search(_LABEL, name, re.IGNORECASE) is not None


def compare_lines(
    baseline: Sequence[TextLine], repeat: Sequence[TextLine], actual: Sequence[TextLine]
) -> list[Mismatch]:
    """Return the lines that both undisturbed runs have, and that ``actual`` lacks.

    Further lines in ``actual`` are no mismatch, because a restarted script repeats its set-up.
    """
    repeated, found = _by_template(repeat), _by_template(actual)
    mismatches = []
    for template, rows in _by_template(baseline).items():
        if len(rows) != len(repeated[template]):
            continue
        pairs = list(zip(rows, repeated[template], strict=True))
        if any(one.line.step != other.line.step for one, other in pairs):
            continue  # the script prints this line by the clock
        columns = [
            column
            for column in range(len(rows[0].numbers))
            if all(one.numbers[column] == other.numbers[column] for one, other in pairs)
        ]
        mismatches += _compare_rows(rows, found[template], columns)
    return mismatches


def _by_template(lines: Sequence[TextLine]) -> defaultdict[tuple[str, ...], list[_Row]]:
    rows = defaultdict[tuple[str, ...], list[_Row]](list)
    for line in lines:
        if line.text.strip() and not _PROGRESS_BAR.search(line.text):
            text = _UNREPEATABLE.sub("~", line.text)
            template = tuple("".join(piece.split()) for piece in _NUMBERS.split(text))
            rows[template].append(_Row(line, _NUMBERS.findall(text)))
    return rows


def _compare_rows(expected: list[_Row], found: list[_Row], columns: list[int]) -> list[Mismatch]:
    """Compare the given columns in the lines of one template."""

    def key(row: _Row) -> tuple[object, ...]:
        return row.line.step, *(row.numbers[column] for column in columns)

    expected_keys, found_keys = set(map(key, expected)), set(map(key, found))
    unexpected = {row.line.step: row for row in found if key(row) not in expected_keys}
    mismatches = []
    for index, row in enumerate(expected):
        substitute: _Row | None
        if len(found) == len(expected) and found[index].line.step == row.line.step:
            substitute = found[index]
            is_present = key(substitute) == key(row)
        else:
            substitute = unexpected.get(row.line.step)
            is_present = key(row) in found_keys
        if not is_present:
            text = substitute.line.text if substitute is not None else None
            mismatches.append(Mismatch(row.line, text, index == 0, index == len(expected) - 1))
    return mismatches

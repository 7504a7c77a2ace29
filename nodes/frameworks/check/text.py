"""Compares the numbers in the lines that runs have printed or written. It does no I/O.

A line's *template* is its text without its numbers, such as "epoch # loss # took #". A column of
numbers has one noise for all lines of its template, and is ignored if it varies as a timer does. A
rounded duration can still be equal twice, so a number that is labeled as a time, a speed or an amount
of memory is never read at all.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from nodes.frameworks.check.noise import Agreement, judge_number, number_distance

MIN_ROUNDED_DIGITS = 3
"""Noise may change the last digit of a fraction that has at least this many significant digits."""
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
        agreement: Whether noise may explain the other numbers.
    """

    expected: TextLine
    found: str | None
    is_first: bool
    is_last: bool
    agreement: Agreement


class _Row(NamedTuple):
    line: TextLine
    numbers: list[str]


_Groups = defaultdict[tuple[object, ...], list[_Row]]


def is_timing(name: str) -> bool:
    """Return True if a metric's name suggests a time, a speed or an amount of memory."""
    return re.search(_LABEL, name, re.IGNORECASE) is not None


def compare_lines(
    baseline: Sequence[TextLine],
    repeats: Sequence[Sequence[TextLine]],
    actual: Sequence[TextLine],
    floor: float,
) -> list[Mismatch]:
    """Return the lines that all undisturbed runs have, and that ``actual`` lacks.

    Further lines in ``actual`` are no mismatch, because a restarted script repeats its set-up.
    ``floor`` is the noise of the weights.
    """
    repeated = [_by_template(repeat) for repeat in repeats]
    found = _by_template(actual)
    mismatches = []
    for template, rows in _by_template(baseline).items():
        steps = [row.line.step for row in rows]
        if any([row.line.step for row in repeat[template]] != steps for repeat in repeated):
            continue  # the script prints this line by the clock
        distances = [
            _distances(one, other, floor)
            for repeat in repeated
            for one, other in zip(rows, repeat[template], strict=True)
        ]
        noises = [max(column) for column in zip(*distances, strict=True)]
        mismatches += _compare_rows(rows, found[template], noises, floor)
    return mismatches


def _by_template(lines: Sequence[TextLine]) -> defaultdict[tuple[str, ...], list[_Row]]:
    rows = defaultdict[tuple[str, ...], list[_Row]](list)
    for line in lines:
        if line.text.strip() and not _PROGRESS_BAR.search(line.text):
            text = _UNREPEATABLE.sub("~", line.text)
            template = tuple("".join(piece.split()) for piece in _NUMBERS.split(text))
            rows[template].append(_Row(line, _NUMBERS.findall(text)))
    return rows


def _distances(one: _Row, other: _Row, floor: float) -> list[float]:
    """Return the relative difference in each column of two lines."""
    distances = []
    for first, second in zip(one.numbers, other.numbers, strict=True):
        distance = number_distance(float(first), float(second))
        digits = first.lower().partition("e")[0].replace(".", "").lstrip("+-0")
        is_rounded = "." in first and len(digits) >= MIN_ROUNDED_DIGITS
        if floor and is_rounded and distance * float(digits) < 1.5:  # in units of the last digit
            distance = 0.0
        distances.append(distance)
    return distances


def _compare_rows(
    expected: list[_Row], found: list[_Row], noises: list[float], floor: float
) -> list[Mismatch]:
    """Compare the lines of one template, whose columns have the given noise."""

    def agreement(row: _Row, other: _Row) -> Agreement:
        columns = zip(_distances(row, other, floor), noises, strict=True)
        judged = (judge_number(distance, noise, floor) for distance, noise in columns)
        return max(judged, default=Agreement.SAME)

    def key(row: _Row) -> tuple[object, ...]:
        """Return a line's step and noise-free numbers, by which matching lines are looked up."""
        columns = zip(row.numbers, noises, strict=True)
        stable = [number for number, noise in columns if not noise]
        return row.line.step, *(number for number in stable if number.isdigit() or not floor)

    def grouped(rows: list[_Row]) -> _Groups:
        groups: _Groups = defaultdict(list)
        for row in rows:
            groups[key(row)].append(row)
        return groups

    def occurs(row: _Row, groups: _Groups) -> bool:
        return any(agreement(row, other) is Agreement.SAME for other in groups[key(row)])

    expected_groups = grouped(expected)
    found_groups = grouped(found)
    unexpected = {row.line.step: row for row in found if not occurs(row, expected_groups)}
    mismatches = []
    for index, row in enumerate(expected):
        substitute = unexpected.get(row.line.step)
        if len(found) == len(expected) and found[index].line.step == row.line.step:
            substitute = found[index]
        elif occurs(row, found_groups):
            continue
        text = None
        judged = Agreement.DIFFERENT
        if substitute is not None:
            text = substitute.line.text
            judged = agreement(row, substitute)
        if judged is not Agreement.SAME:
            is_last = index == len(expected) - 1
            mismatches.append(Mismatch(row.line, text, index == 0, is_last, judged))
    return mismatches

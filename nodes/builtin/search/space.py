"""The search space: the recipe keys to vary, and the values that each may take."""

from __future__ import annotations

import itertools
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from nodes.builtin.recipe.config import Recipe
from paramserver.config import annotation_at, parse_text, split_key, toml_value
from paramserver.errors import UserError

SIGNIFICANT_DIGITS = 4
"""Sampled numbers are rounded, so that a table shows exactly what was trained."""
_NUMBER = r"([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)"
_RANGE = re.compile(rf"{_NUMBER}:{_NUMBER}(:.*)?")
_TOKEN = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'|.""", re.DOTALL)

Point = dict[str, Any]
"""A value for each key of a space."""


@dataclass(frozen=True, slots=True)
class Range:
    """The numbers from ``low`` to ``high``, inclusive; integers if both ends are.

    Attributes:
        log: Sample the logarithm uniformly, so that each decade is equally likely.
    """

    low: int | float
    high: int | float
    log: bool = False

    @property
    def is_integer(self) -> bool:
        """True if the range has only integers."""
        return isinstance(self.low, int) and isinstance(self.high, int)

    def __contains__(self, value: object) -> bool:
        return isinstance(value, int | float) and self.low <= value <= self.high

    def round(self, value: float) -> float:
        """Round a sampled value, without leaving the range."""
        if self.is_integer:
            return value
        return float(min(max(float(f"{value:.{SIGNIFICANT_DIGITS}g}"), self.low), self.high))


Dimension = list[Any] | Range
Space = dict[str, Dimension]


def parse_options(options: Iterable[str]) -> dict[str, str]:
    """Split the ``KEY=VALUES`` arguments of ``--over``.

    Raises:
        UserError: An argument has no key, or a key is repeated.
    """
    found: dict[str, str] = {}
    for option in options:
        key, equals, values = (part.strip() for part in option.partition("="))
        if not key or not equals:
            raise UserError(
                f"--over {option}: write it as key=values, such as train.learning_rate=0.1,0.01"
            )
        if key in found:
            raise UserError(f"--over {key}: given twice: list all its values in one option")
        found[key] = values
    return found


def parse_space(over: Mapping[str, object]) -> Space:
    """Return the search space. ``over`` maps recipe keys to lists, or to the text of ``--over``.

    Raises:
        UserError: The space is empty, one key contains another, or the values are invalid.
    """
    if not over:
        raise UserError("nothing to search: add a key, as in --over train.learning_rate=0.1,0.01")
    for outer, inner in itertools.permutations(over, 2):
        if inner.startswith(f"{outer}."):
            raise UserError(f"--over {inner}: is part of --over {outer}: keep one of them")
    space = {}
    for key, values in over.items():
        try:
            space[key] = _parse(key, values) if isinstance(values, str) else _choices(values)
        except ValueError as error:
            raise UserError(f"--over {key}: {error}") from None
    return space


def _parse(key: str, text: str) -> Dimension:
    match = _RANGE.fullmatch(text)
    if match is None:
        annotation = annotation_at(Recipe, split_key(key))
        parts = _split(text)
        if "" in parts:
            raise ValueError("a value is missing: write a list such as 16,32, or a range: 16:64")
        if len(parts) > 1 and any(map(_RANGE.fullmatch, parts)):
            raise ValueError("give either a list of values or one range")
        return _choices([parse_text(part, annotation) for part in parts])
    if match[3] not in (None, ":log"):
        raise ValueError(f"a range is LOW:HIGH or LOW:HIGH:log, not {text}")
    low, high = (
        int(end) if end.lstrip("+-").isdecimal() else float(end) for end in match.group(1, 2)
    )
    if not -(2**53) < low < high < 2**53:
        raise ValueError(f"{text}: a range goes from a lower to a higher number, below 2^53")
    if match[3] and low <= 0:
        raise ValueError(f"{text}: a logarithmic range must start above 0")
    return Range(low, high, log=bool(match[3]))


def _split(text: str) -> list[str]:
    """Split a text at the commas that are outside brackets, braces and quotes."""
    parts = [""]
    depth = 0
    for token in _TOKEN.findall(text):
        if token in ("[", "{"):
            depth += 1
        elif token in ("]", "}"):
            depth -= 1
        if token == "," and not depth:
            parts.append("")
        else:
            parts[-1] += token
    return [part.strip() for part in parts]


def _choices(values: object) -> list[Any]:
    """Return ``values`` converted to JSON types, as the journal stores them, and refuse duplicates."""
    if not isinstance(values, Iterable) or isinstance(values, Mapping):
        raise ValueError(f'expected a list, or a range such as "0.001:0.1:log", not {values!r}')
    try:
        text = json.dumps(list(values), allow_nan=False, default=lambda value: value.tolist())
    except AttributeError, TypeError, ValueError:
        raise ValueError("the values must be finite numbers, text, lists or tables") from None
    choices: list[Any] = json.loads(text)
    if not choices or None in choices:
        raise ValueError("needs at least one value, and None is not one")
    for index, value in enumerate(choices):
        if value in choices[:index]:
            raise ValueError(f"{format_value(value)} is listed twice")
    return choices


def count_points(space: Space) -> float:
    """Return the number of points in a space; infinite if it has a range of real numbers."""
    every = [_every_value(dimension) for dimension in space.values()]
    return math.prod(len(values) if values is not None else math.inf for values in every)


def grid_point(space: Space, index: int) -> Point:
    """Return combination number ``index`` of a finite search space; the last key varies fastest."""
    point = {}
    for key in reversed(space):
        values = _every_value(space[key])
        assert values is not None
        index, position = divmod(index, len(values))
        point[key] = values[position]
    return {key: point[key] for key in space}


def _every_value(dimension: Dimension) -> Sequence[Any] | None:
    if not isinstance(dimension, Range):
        return dimension
    return range(int(dimension.low), int(dimension.high) + 1) if dimension.is_integer else None


def probe_points(space: Space) -> Iterator[Point]:
    """Yield a few combinations of values with which to validate a space before the search starts.

    Together they contain every listed value and both ends of every range.
    """
    ends = {
        key: [one.low, one.high] if isinstance(one, Range) else one for key, one in space.items()
    }
    first = {key: values[0] for key, values in ends.items()}
    yield first
    for key, values in ends.items():
        yield from (first | {key: value} for value in values[1:])


def format_value(value: object) -> str:
    """Format a value as ``--set`` accepts it."""
    return value if isinstance(value, str) else toml_value(value)


def format_point(point: Point) -> str:
    """Format the values that one trial gives to the searched keys, as ``key=value`` pairs."""
    return " ".join(f"{key}={format_value(value)}" for key, value in point.items())

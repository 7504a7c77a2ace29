"""The parts of a run's progress as checkpoints store them, and their conversion.

The fields of these classes are the keys of a stored format, so they never change. The scheduler works
on other classes, and `convert` copies between the two by the names of their fields. A working class
that renames a field needs a conversion of its own; ``tests/unit/test_releases.py`` notices that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, is_dataclass
from functools import cache
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from pydantic import Field

from paramserver.base import Count
from paramserver.scheduler.state.records import (
    MAX_POINTS,
    MetricWeights,
    NamedMetrics,
)

_field_types: Callable[[type], dict[str, Any]] = cache(get_type_hints)


def convert[T](source: object, kind: type[T]) -> T:
    """Copy working state to its stored form, or back, as an instance of the dataclass ``kind``.

    A field that ``source`` lacks keeps its default. Nothing is validated.
    """
    shared = [(name, hint) for name, hint in _field_types(kind).items() if hasattr(source, name)]
    return kind(**{name: _convert_field(getattr(source, name), hint) for name, hint in shared})


def _convert_field(value: Any, hint: Any) -> object:
    """Copy a field's value to the type ``hint``, with the dataclasses in its containers."""
    container = get_origin(hint)
    items = get_args(hint)
    if container is dict:
        return {key: _convert_field(item, items[1]) for key, item in value.items()}
    if container is tuple:
        return tuple(map(_convert_field, value, items, strict=False))
    if container in (list, deque):
        return container(_convert_field(item, items[0]) for item in value)
    return convert(value, hint) if is_dataclass(value) else value


@dataclass(frozen=True)
class SavedSums:
    """The stored form of `MetricSums`."""

    examples: Count
    by_name: NamedMetrics = field(default_factory=dict)
    weight: Annotated[float, Field(ge=0)] | None = None
    weights: MetricWeights = field(default_factory=dict)
    omitted: str | None = None


@dataclass(frozen=True)
class _SavedPoint:
    examples: Count
    learning_rate: float
    sums: SavedSums


@dataclass(frozen=True)
class SavedCurve:
    """The stored form of `Curve`."""

    points: Annotated[list[_SavedPoint], Field(max_length=MAX_POINTS)]
    every: Annotated[Count, Field(gt=0)]
    in_last: Count


@dataclass(kw_only=True)
class SavedTotals:
    """The stored form of `Totals`."""

    steps: Count
    examples: Count
    epochs_done: Count
    last_epoch: SavedSums
    training: SavedCurve
    validation: SavedCurve
    longest_pause: Annotated[float, Field(ge=0)]

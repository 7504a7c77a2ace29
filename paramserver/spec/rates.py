"""Learning rates and momentum by server updates: how a recipe writes them, and their values.

A rate is a number, a table of (first update, rate), or one of the kinds below; a warm-up goes before
each of them. Momentum is a number or a table. Updates count from 0, the run's steps in bsp and a
slice's own updates otherwise. All of it is float64, so every peer finds the same numbers.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import pairwise
from operator import itemgetter
from typing import Annotated, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError
from pydantic_core import InitErrorDetails, PydanticCustomError

from paramserver.base.arrays import to_scalar

LARGEST = 1e30
"""The largest rate."""
MAX_SAFE_INTEGER = 1 << 53
"""The largest whole number of a document: every reader of JSON has it exactly."""
MAX_PAIRS = 1000
"""The most pairs of a table, which every map of the cluster holds."""

Number = Annotated[float, Field(ge=0, le=LARGEST)]
Factor = Annotated[float, Field(gt=0, le=1)]
Updates = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]


class _RateKind(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)


class StepDecay(_RateKind):
    """``start``, multiplied by ``factor`` after every ``every`` updates."""

    kind: Literal["step"]
    start: Number
    factor: Factor
    every: Updates

    def at(self, update: int) -> float:
        """Return the rate of an update."""
        return self.start * self.factor ** (update // self.every)


class ExponentialDecay(_RateKind):
    """``start``, multiplied by ``factor`` over every ``every`` updates, a little at each one."""

    kind: Literal["exponential"]
    start: Number
    factor: Factor
    every: Updates = 1

    def at(self, update: int) -> float:
        """Return the rate of an update."""
        return self.start * float(self.factor ** (update / self.every))


class CosineDecay(_RateKind):
    """From ``start`` to ``end`` along half a cosine's wave of ``steps`` updates, then ``end``.

    Loshchilov and Hutter 2017, "SGDR: Stochastic Gradient Descent with Warm Restarts", without the
    restarts.
    """

    kind: Literal["cosine"]
    start: Number
    end: Number = 0.0
    steps: Updates

    def at(self, update: int) -> float:
        """Return the rate of an update."""
        share = min(update / self.steps, 1.0)
        return self.end + (self.start - self.end) * (1 + math.cos(math.pi * share)) / 2


Pairs = tuple[tuple[int, float], ...]
"""The first update of each number; the first one's is 0."""

_KINDS: dict[str, type[StepDecay] | type[ExponentialDecay] | type[CosineDecay]] = {
    "step": StepDecay,
    "exponential": ExponentialDecay,
    "cosine": CosineDecay,
}


def rate_at(rate: Rate, update: int, warmup: int = 0) -> float:
    """Return the rate of server update ``update``, counted from 0.

    Over the first ``warmup`` updates it grows from ``1/warmup`` of ``rate`` to all of it
    (Goyal et al. 2017, section 2.2); ``rate`` counts its updates from 0 as well.
    """
    value = (
        piecewise_value_at(rate, update)
        if isinstance(rate, (float, int, tuple))
        else rate.at(update)
    )
    return value * (update + 1) / warmup if update < warmup else value


def piecewise_value_at(numbers: float | Pairs, update: int) -> float:
    """Return what a number or a table says for server update ``update``, counted from 0."""
    if isinstance(numbers, tuple):
        return numbers[bisect_right(numbers, update, key=itemgetter(0)) - 1][1]
    return float(numbers)


def _read_rate(value: object) -> object:
    """Read a rate as a person writes it."""
    if isinstance(value, Mapping):
        return _kind(value)
    if isinstance(value, list | tuple):
        return _table(value, "rate", _number, f"use a kind ({', '.join(_KINDS)})")
    return value if isinstance(value, _RateKind) else _number(value)


def _read_momentum(value: object) -> float | Pairs:
    """Read a momentum as a person writes it."""
    if isinstance(value, list | tuple):
        return _table(value, "momentum", _momentum, "leave some out")
    return _momentum(value)


def _number(value: object) -> float:
    value = to_scalar(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise ValueError(
            "must be a number, a list of [update, rate] pairs, or keys with a kind "
            f"({', '.join(_KINDS)}), not {value!r}"
        )
    if not 0 <= value <= LARGEST:
        raise ValueError(
            f"must be a finite rate of at least 0 and at most {LARGEST:g}, not {value!r:.50}"
        )
    return float(value)


def _momentum(value: object) -> float:
    value = to_scalar(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise ValueError(
            f"must be a number or a list of [update, momentum] pairs, not {value!r:.50}"
        )
    if not 0 <= value < 1:
        raise ValueError(f"must be at least 0 and less than 1, not {value!r:.50}")
    return float(value)


def _table(
    value: list[object] | tuple[object, ...],
    noun: str,
    number: Callable[[object], float],
    remedy: str,
) -> Pairs:
    if len(value) > MAX_PAIRS:
        raise ValueError(f"has {len(value)} pairs, and {MAX_PAIRS} are the limit: {remedy}")
    pairs: list[tuple[int, float]] = []
    for pair in value:
        if not isinstance(pair, list | tuple) or len(pair) != 2:
            raise ValueError(f"must be a list of [update, {noun}] pairs; {pair!r} is none")
        update, one = to_scalar(pair[0]), pair[1]
        if not isinstance(update, int) or isinstance(update, bool) or update > MAX_SAFE_INTEGER:
            raise ValueError(f"an update must be a whole number up to 2^53, not {update!r:.50}")
        pairs.append((update, number(one)))
    updates = [update for update, _ in pairs]
    if not updates or updates[0] != 0:
        raise ValueError(f"the first update of a list of [update, {noun}] pairs must be 0")
    if any(later <= earlier for earlier, later in pairwise(updates)):
        raise ValueError(f"the updates of a list of [update, {noun}] pairs must increase")
    return tuple(pairs)


def _kind(value: Mapping[str, object]) -> BaseModel:
    name = value.get("kind")
    kind = _KINDS.get(name) if isinstance(name, str) else None
    if kind is None:
        raise ValueError(f"its kind must be one of {', '.join(_KINDS)}, not {name!r}")
    unknown = [key for key in value if key not in kind.model_fields]
    if unknown:
        # The type of error that pydantic has for it: a map's reader passes over such keys.
        known = ", ".join(kind.model_fields)
        text = PydanticCustomError(
            "extra_forbidden",
            'unknown key for the kind "{kind}" (known: {known})',
            {"kind": name, "known": known},
        )
        raise ValidationError.from_exception_data(
            kind.__name__,
            [InitErrorDetails(type=text, loc=(str(key),), input=value[key]) for key in unknown],
        )
    return kind.model_validate({key: to_scalar(one) for key, one in value.items()})


Rate = Annotated[
    float | Pairs | StepDecay | ExponentialDecay | CosineDecay,
    BeforeValidator(_read_rate),
]
"""A rate in a model: read from a number, a list of pairs or a mapping with ``kind``."""
Momentum = Annotated[float | Pairs, BeforeValidator(_read_momentum)]
"""A momentum in a model: read from a number or a list of pairs."""

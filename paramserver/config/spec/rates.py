"""Learning rate and momentum schedules.

A learning rate is a constant, a piecewise constant list of ``[first_update, rate]`` pairs, or one of
the decay schedules below; each can be combined with a linear warm-up. Momentum is a constant or a
list of pairs. Schedules are indexed by server update, counted from 0: the run's step in BSP, and each
slice's own update count in SSP and ASP. All values are float64, so every peer computes the same ones.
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

from paramserver.base import to_scalar
from paramserver.config.spec.models import FrozenModel

MAX_RATE = 1e30
"""The largest allowed learning rate."""
MAX_SAFE_INTEGER = 1 << 53
"""The largest integer allowed in a JSON document: every JSON parser represents it exactly."""
MAX_PAIRS = 1000
"""The maximum length of a piecewise constant schedule, which is stored in every cluster map."""

RateValue = Annotated[float, Field(ge=0, le=MAX_RATE)]
Factor = Annotated[float, Field(gt=0, le=1)]
Updates = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]


class _DecaySchedule(FrozenModel):
    model_config = ConfigDict(strict=True)


class StepDecay(_DecaySchedule):
    """Multiplies the rate ``start`` by ``factor`` once every ``every`` updates."""

    kind: Literal["step"]
    start: RateValue
    factor: Factor
    every: Updates

    def at(self, update: int) -> float:
        """Return the learning rate of server update ``update``, counted from 0."""
        return self.start * self.factor ** (update // self.every)


class ExponentialDecay(_DecaySchedule):
    """Decays the rate smoothly: ``start * factor ** (update / every)``."""

    kind: Literal["exponential"]
    start: RateValue
    factor: Factor
    every: Updates = 1

    def at(self, update: int) -> float:
        """Return the learning rate of server update ``update``, counted from 0."""
        return self.start * float(self.factor ** (update / self.every))


class CosineDecay(_DecaySchedule):
    """Anneals the rate from ``start`` to ``end`` over ``steps`` updates, then stays at ``end``.

    Loshchilov and Hutter 2017, "SGDR: Stochastic Gradient Descent with Warm Restarts", without the
    restarts.
    """

    kind: Literal["cosine"]
    start: RateValue
    end: RateValue = 0.0
    steps: Updates

    def at(self, update: int) -> float:
        """Return the learning rate of server update ``update``, counted from 0."""
        fraction = min(update / self.steps, 1.0)
        return self.end + (self.start - self.end) * (1 + math.cos(math.pi * fraction)) / 2


Pairs = tuple[tuple[int, float], ...]
"""A piecewise constant schedule: (first update, value) pairs, starting at update 0."""

_KINDS: dict[str, type[_DecaySchedule]] = {
    "step": StepDecay,
    "exponential": ExponentialDecay,
    "cosine": CosineDecay,
}


def rate_at(rate: Rate, update: int, warmup: int = 0) -> float:
    """Return the learning rate of server update ``update``, counted from 0.

    During the first ``warmup`` updates, the scheduled rate is multiplied by a factor that grows
    linearly from ``1 / warmup`` to 1 (Goyal et al. 2017, section 2.2). The warm-up does not delay the
    schedule.
    """
    value = (
        piecewise_value_at(rate, update)
        if isinstance(rate, (float, int, tuple))
        else rate.at(update)
    )
    return value * (update + 1) / warmup if update < warmup else value


def piecewise_value_at(schedule: float | Pairs, update: int) -> float:
    """Return the value of a constant or piecewise constant schedule at server update ``update``."""
    if isinstance(schedule, tuple):
        first, value = schedule[-1]
        if update >= first:
            return value
        return schedule[bisect_right(schedule, update, key=itemgetter(0)) - 1][1]
    return float(schedule)


def _parse_rate(value: object) -> object:
    """Parse a learning rate as written in a recipe: a number, a list of pairs, or a mapping."""
    if isinstance(value, Mapping):
        return _parse_decay(value)
    if isinstance(value, list | tuple):
        return _parse_pairs(
            value, "rate", _parse_rate_value, f"use a decay schedule ({', '.join(_KINDS)})"
        )
    return value if isinstance(value, _DecaySchedule) else _parse_rate_value(value)


def _parse_momentum(value: object) -> float | Pairs:
    """Parse a momentum as written in a recipe: a number or a list of pairs."""
    if isinstance(value, list | tuple):
        return _parse_pairs(value, "momentum", _parse_momentum_value, "use fewer pairs")
    return _parse_momentum_value(value)


def _parse_rate_value(value: object) -> float:
    value = to_scalar(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise ValueError(
            "must be a number, a list of [update, rate] pairs, or a mapping with a kind "
            f"({', '.join(_KINDS)}), not {value!r}"
        )
    if not 0 <= value <= MAX_RATE:
        raise ValueError(
            f"must be a finite rate of at least 0 and at most {MAX_RATE:g}, not {value!r:.50}"
        )
    return float(value)


def _parse_momentum_value(value: object) -> float:
    value = to_scalar(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise ValueError(
            f"must be a number or a list of [update, momentum] pairs, not {value!r:.50}"
        )
    if not 0 <= value < 1:
        raise ValueError(f"must be at least 0 and less than 1, not {value!r:.50}")
    return float(value)


def _parse_pairs(
    value: list[object] | tuple[object, ...],
    noun: str,
    parse: Callable[[object], float],
    remedy: str,
) -> Pairs:
    if len(value) > MAX_PAIRS:
        raise ValueError(f"has {len(value)} pairs, but the limit is {MAX_PAIRS}: {remedy}")
    pairs: list[tuple[int, float]] = []
    for pair in value:
        if not isinstance(pair, list | tuple) or len(pair) != 2:
            raise ValueError(f"must be a list of [update, {noun}] pairs; {pair!r} is not a pair")
        update = to_scalar(pair[0])
        item = pair[1]
        if not isinstance(update, int) or isinstance(update, bool) or update > MAX_SAFE_INTEGER:
            raise ValueError(f"an update must be an integer up to 2^53, not {update!r:.50}")
        pairs.append((update, parse(item)))
    updates = [update for update, _ in pairs]
    if not updates or updates[0] != 0:
        raise ValueError(f"the first update of a list of [update, {noun}] pairs must be 0")
    if any(later <= earlier for earlier, later in pairwise(updates)):
        raise ValueError(f"the updates of a list of [update, {noun}] pairs must increase")
    return tuple(pairs)


def _parse_decay(value: Mapping[str, object]) -> BaseModel:
    name = value.get("kind")
    kind = _KINDS.get(name) if isinstance(name, str) else None
    if kind is None:
        raise ValueError(f"kind must be one of {', '.join(_KINDS)}, not {name!r}")
    unknown = [key for key in value if key not in kind.model_fields]
    if unknown:
        # Report each key at its own location, with the keys that this kind accepts.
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
    return kind.model_validate({key: to_scalar(item) for key, item in value.items()})


Rate = Annotated[
    float | Pairs | StepDecay | ExponentialDecay | CosineDecay, BeforeValidator(_parse_rate)
]
"""A learning rate field: a number, a list of pairs, or a mapping whose ``kind`` names a decay."""
Momentum = Annotated[float | Pairs, BeforeValidator(_parse_momentum)]
"""A momentum field: a number or a list of pairs."""

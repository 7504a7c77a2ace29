"""Images: all of a run's state as plain values, for a member of its chain that has none of it.

A snapshot has what a later attempt of the run needs, an image has everything. So a run that is made of
an image handles the next commands as the original does.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Any

from paramserver.base.histogram import Histogram
from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.early_stopping import EarlyStopping
from paramserver.scheduler.evaluation import Evaluation, Evaluations
from paramserver.scheduler.journal import Journal
from paramserver.scheduler.leases import Leases
from paramserver.scheduler.run import Run
from paramserver.scheduler.speculation import Speculation
from paramserver.scheduler.staleness import StalenessBound
from paramserver.scheduler.state import (
    Checkpoints,
    Curve,
    CurvePoint,
    Epoch,
    Lease,
    MetricSums,
    Worker,
)
from paramserver.scheduler.statistics import Statistics
from paramserver.scheduler.step import BspStep, StepMicrobatches
from paramserver.scheduler.workers import Workers
from paramserver.spec.run import Phase, RunSpec
from paramserver.spec.table import FrozenModel
from paramserver.wire.messages.scheduler import Microbatches, MicrobatchSpan

VERSION = 3
"""Grows when an attribute of a run's state changes its name or its meaning."""

_PARTS = (
    *(Workers, Journal, Statistics, BspStep, Leases, StalenessBound, Evaluations, EarlyStopping),
)
"""What every run makes for itself: its parts know each other, so their state is replaced in place."""

_RECORDS = {
    cls.__name__: cls
    for cls in (
        *(
            Checkpoints,
            StepMicrobatches,
            Curve,
            CurvePoint,
            Epoch,
            Evaluation,
            Histogram,
            Lease,
            Span,
        ),
        *(Microbatches, Speculation, MetricSums, Worker),
    )
}
_TUPLES = {cls.__name__: cls for cls in (MicrobatchSpan, PeerId)}
_COLLECTIONS = {cls.__name__: cls for cls in (list, set, tuple)}
_MAPS: dict[str, Callable[..., object]] = {
    "Counter": Counter,
    "defaultdict": partial(defaultdict, list),
    "dict": dict,
}


def save(run: Run) -> list[object]:
    """Return a run's state between two commands as plain values, for `load`."""
    return [VERSION, *(_plain_state(part) for part in _parts(run))]


def load(spec: RunSpec, image: list[Any]) -> Run:
    """Return a run in the state of which `save` made an image.

    Raises:
        BadMessage: the image is damaged, or of another release.
    """
    version, *states = image
    if version != VERSION:
        raise BadMessage(f"an image of run {spec.name} is of version {version}, not {VERSION}")
    run = Run(spec, 0.0)
    try:
        for part, state in zip(_parts(run), states, strict=True):
            if state.keys() != _plain_state(part).keys():
                raise ValueError(f"{type(part).__name__} has other attributes")
            vars(part).update({name: _value(plain) for name, plain in state.items()})
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise BadMessage(f"an image of run {spec.name} cannot be read: {error!r}") from error
    return run


def _parts(run: Run) -> list[object]:
    """Return a run and its parts, and theirs."""
    found: list[object] = [run]
    for part in found:  # it grows on the way
        found += [
            one for one in vars(part).values() if isinstance(one, _PARTS) and one not in found
        ]
    return found


def _plain_state(part: object) -> dict[str, object]:
    """Return a part's attributes, without other parts and what the specification says."""
    return {
        name: _plain(value)
        for name, value in vars(part).items()
        if not isinstance(value, (*_PARTS, FrozenModel))
    }


def _plain(value: object) -> object:
    """Return a value as plain ones: a list that begins with its type's name, unless it is a scalar.

    Raises:
        TypeError: no image has values of its type.
    """
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return value
    name = type(value).__name__
    if isinstance(value, Phase):
        return [name, value.value]
    if isinstance(value, deque):
        return [name, value.maxlen, *map(_plain, value)]
    if name in _MAPS and isinstance(value, dict):
        return [name, *([_plain(key), _plain(one)] for key, one in value.items())]
    if isinstance(value, list | set | tuple):
        return [name, *map(_plain, value)]
    if name not in _RECORDS:
        raise TypeError(f"the state of a run has no {name}")
    names = getattr(value, "__slots__", None) or vars(value)
    return [name, *([one, _plain(getattr(value, one))] for one in names)]


def _value(plain: Any) -> Any:
    """Return the value of which `_plain` made plain ones."""
    if not isinstance(plain, list):
        return plain
    name, *inner = plain
    if name == Phase.__name__:
        return Phase(*inner)
    if name == deque.__name__:
        return deque(map(_value, inner[1:]), inner[0])
    if name in _MAPS:
        return _MAPS[name]({_value(key): _value(one) for key, one in inner})
    if name in _COLLECTIONS:
        return _COLLECTIONS[name](map(_value, inner))
    if name in _TUPLES:
        return _TUPLES[name](*map(_value, inner))
    made = object.__new__(_RECORDS[name])
    for attribute, one in inner:
        object.__setattr__(made, attribute, _value(one))
    return made

"""Parameter groups: the hyperparameters that workers send with each BSP step.

A worker that runs a user's training loop knows its optimizer and schedule, and the shards do not. So
the hyperparameters travel with the pushes, and a step that is repeated after a failover gets the same
ones again. The table's spec supplies only the optimizer's name, its L1 penalty and the clipping.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Annotated, NamedTuple, TypeVar

from pydantic import Field

from paramserver.config.spec.rates import MAX_SAFE_INTEGER
from paramserver.config.spec.table import Fraction, Offset

MAX_GROUPS = 4096
MAX_UNUSED_RANGES = 16384
"""The most unused ranges in one request. With `MAX_GROUPS`, it keeps the metadata below 1 MiB."""
MAX_WEIGHT = 1e30
"""The largest weight of a microbatch."""

T = TypeVar("T", "ParameterGroup", tuple[int, int])

Coefficient = Annotated[float, Field(ge=0, le=1e30)]
Retention = Annotated[float, Field(ge=0, le=1)]


class ParameterGroup(NamedTuple):
    """The hyperparameters of a range of a table in one step, like a group of ``torch.optim``.

    A step's groups are ascending, disjoint, and cover the trainable part of the table. Values that
    the table's optimizer does not use are ignored; see `paramserver.config.spec.table.Optimizer`.

    Attributes:
        start: The first element.
        stop: The end, exclusive.
        step: The number of updates of these elements including this one, for Adam's bias
            correction. It lags behind the run's step for elements that were unused in some steps.
            The optimizer state starts as zeros, and no value of ``step`` resets it.
        learning_rate: The learning rate; may be 0.
        momentum: The momentum of "momentum" and "nesterov".
        beta1: Adam's decay rate for the first moment.
        beta2: Adam's decay rate for the second moment.
        decay: RMSProp's decay rate for the running average of squared gradients.
        epsilon: Added to the denominator of adaptive optimizers.
        weight_decay: The coefficient of the L2 penalty; in AdamW, of decoupled weight decay.
    """

    start: Offset
    stop: Offset
    step: Annotated[int, Field(ge=1, le=MAX_SAFE_INTEGER)]
    learning_rate: Coefficient
    momentum: Retention
    beta1: Fraction
    beta2: Fraction
    decay: Retention
    epsilon: Coefficient
    weight_decay: Coefficient


Groups = tuple[ParameterGroup, ...]
Ranges = tuple[tuple[int, int], ...]
"""Ascending, disjoint and non-empty ranges ``(start, stop)`` of elements."""

BoundedGroups = Annotated[Groups, Field(max_length=MAX_GROUPS)]
BoundedRanges = Annotated[tuple[tuple[Offset, Offset], ...], Field(max_length=MAX_UNUSED_RANGES)]


def check_groups(groups: Groups, start: int, stop: int) -> None:
    """Raise ValueError unless the groups follow each other and cover ``[start, stop)``."""
    end = min(groups[0].start, start)
    for group in groups:
        if not end == group.start < group.stop:
            raise ValueError(
                f"the parameter group of elements {group.start} to {group.stop} is empty, or does "
                f"not start at {end}"
            )
        end = group.stop
    if end < stop:
        raise ValueError(f"elements {end} to {stop} are in no parameter group")


def check_unused(ranges: Ranges, size: int) -> None:
    """Validate the ranges of parameters that a push marks as unused.

    They must be non-empty, ascending, disjoint and within the ``size`` trainable elements. Otherwise,
    this function raises ValueError.
    """
    end = 0
    for start, stop in ranges:
        if not end <= start < stop <= size:
            raise ValueError(
                f"the unused range {start} to {stop} is empty, or not within elements {end} to {size}"
            )
        end = stop


def overlapping(items: tuple[T, ...], start: int, stop: int) -> tuple[T, ...]:
    """Return the groups or ranges in ``items`` that have an element in ``[start, stop)``.

    The items must be in ascending order.
    """
    if start >= stop:
        return ()
    first = bisect_right(items, start, key=itemgetter(1))
    return items[first : bisect_left(items, stop, key=itemgetter(0))]


def local_groups(groups: Groups, start: int, stop: int) -> Groups:
    """Cut parameter groups to the elements ``[start, stop)``, with offsets relative to ``start``."""
    return tuple(
        ParameterGroup(max(group.start, start) - start, min(group.stop, stop) - start, *group[2:])
        for group in overlapping(groups, start, stop)
    )


def local_ranges(ranges: Ranges, start: int, stop: int) -> Ranges:
    """Cut ranges of elements to ``[start, stop)``, with offsets relative to ``start``."""
    inside = overlapping(ranges, start, stop)
    return tuple((max(a, start) - start, min(b, stop) - start) for a, b in inside)


def intersection(left: Ranges, right: Ranges) -> Ranges:
    """Return the ranges of the elements that are in both ``left`` and ``right``."""
    if not left or not right:
        return ()
    return tuple(
        (max(a, start), min(b, stop))
        for start, stop in left
        for a, b in overlapping(right, start, stop)
    )


def complement(ranges: Ranges, size: int) -> Ranges:
    """Return the elements below ``size`` that are not in ``ranges``."""
    edges = [0, *(edge for pair in ranges for edge in pair), size]
    return tuple((a, b) for a, b in zip(edges[::2], edges[1::2], strict=True) if a < b)


def first_difference(left: Groups, right: Groups) -> str:
    """Describe how two unequal sets of groups differ, as in "learning_rate 0.1 and 0.2"."""
    for one, other in zip(left, right, strict=False):
        for name, a, b in zip(ParameterGroup._fields, one, other, strict=True):
            if a != b:
                return f"{name} {a!r} and {b!r}"
    return f"{len(left)} and {len(right)} groups"

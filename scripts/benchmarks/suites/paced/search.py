"""Finds the time to a quality from runs of several lengths, each with a schedule that fits it.

A run whose learning rate decays is best at its end, so the curve of one long run would overstate the
time. Instead, the search walks along a geometric grid of lengths, until two neighbors enclose the
quality.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from paramserver.errors import NotReady

GRID_FACTOR = math.sqrt(2)
MAX_MOVES = 4
"""The walk ends at four times its first length, or at a quarter of it."""


class Outcome(NamedTuple):
    """The training seconds of one run, and its final loss, which is infinite if it diverged."""

    seconds: float
    loss: float


def grid_steps(origin: int, index: int) -> int:
    """Return the length at an index of the grid, whose index 0 has the length ``origin``."""
    return round(origin * GRID_FACTOR**index)


async def time_to_quality(
    train: Callable[[int], Awaitable[Outcome]], quality: float, first: int, limit: float = math.inf
) -> float:
    """Return the seconds that a run needs to end at the loss ``quality``; infinity if none does.

    Args:
        train: Returns the outcome of the run at an index of the grid.
        quality: The loss to reach.
        first: The index at which the walk starts.
        limit: The walk gives up once a run of at least this many seconds has missed the quality.

    Raises:
        NotReady: Even the shortest run reaches the quality, so the time is unknown.
    """
    previous = await train(first)
    is_good = previous.loss <= quality
    direction = -1 if is_good else 1
    for move in range(1, MAX_MOVES + 1):
        if not is_good and previous.seconds >= limit:
            break
        outcome = await train(first + direction * move)
        if (outcome.loss <= quality) != is_good:
            short, long = (outcome, previous) if is_good else (previous, outcome)
            return _interpolate(short, long, quality)
        previous = outcome
    if is_good:
        raise NotReady(f"even the shortest run reaches {quality:g}: choose a lower loss")
    return math.inf


def _interpolate(short: Outcome, long: Outcome, quality: float) -> float:
    """Return the seconds at ``quality`` on the power law through two runs that enclose it."""
    if math.isinf(short.loss):
        return long.seconds
    fraction = math.log(short.loss / quality) / math.log(short.loss / long.loss)
    return float(short.seconds * (long.seconds / short.seconds) ** fraction)

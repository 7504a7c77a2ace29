"""Tells whether a worker's change to the weights is far too large to be right. No I/O.

A device without error correction may return finite garbage, and one such change would ruin the model
for all workers. No fixed limit could tell it from training, because the size of a healthy change
depends on the model, the optimizer and the learning rate. But the other workers share all of those. So
a change is an *outlier* if its norm exceeds `OUTLIER_FACTOR` times the median of what their changes
lead one to expect. A worker's own changes could not show that it was faulty from the start.

This rule applies to deltas (`paramserver.scheduler.machine.table.suspects`) and to a script's rounds.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable

OUTLIER_FACTOR = 5.0


def growth(ratio: float) -> float:
    """Return the most by which a change's norm is multiplied if it has ``ratio`` times the steps.

    Steps in one direction add up linearly, and random ones by the square root. The former is the
    worse case for a longer change, and the latter for a shorter one.
    """
    return max(ratio, math.sqrt(ratio))


def excess(norm: float, expected: Iterable[float]) -> float | None:
    """Return a norm as a multiple of the median of the ``expected`` ones, or None without any.

    A norm of NaN counts as infinite. An expected norm says nothing if it is zero, as after steps
    that were all skipped, or if it is not finite.
    """
    usable = [one for one in expected if 0 < one < math.inf]
    if not usable:
        return None
    return math.inf if math.isnan(norm) else norm / statistics.median_high(usable)


def is_outlier(multiple: float | None) -> bool:
    """Return True if a result of `excess` is too large."""
    return multiple is not None and multiple > OUTLIER_FACTOR


def describe_excess(multiple: float) -> str:
    """Return the words for a result of `excess`, such as "1e+03 times the usual size"."""
    if multiple == math.inf:
        return "NaN, infinite or nearly so"
    return f"{multiple:{',.0f' if multiple < 1e6 else '.0e'}} times the usual size"

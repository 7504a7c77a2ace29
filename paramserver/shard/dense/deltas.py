"""The rule by which asynchronous workers combine their deltas, in SSP and ASP. No I/O.

A *delta* is the weights that a worker has trained, minus those that it pulled. For N workers, the rule
has two parts:

1. **Share** (`TableRunSpec.share_of`). Each worker steps on an N-th of the batch, so it takes as many
   steps in an epoch as BSP does.
2. **Divisor** (`choose_divisor`). A slice divides a delta by N, so it averages the workers' progress,
   and each example counts as much as it does in BSP. If each other worker has done far more than a
   delta's work since that worker's previous one, the delta is stale, and its divisor is higher.

For example, four equal workers share a batch of 128. Each steps on 32 examples, and has its deltas
divided by 4. A lone worker learns what BSP does. `paramserver.client.deltas.drift`
chooses the learning rate.

A slice measures the others' work by counting their pushes. But a worker behind a slow link has longer
cycles, and so misses more pushes without being slower. The count is therefore divided by the delta's
*length*. For example, three workers push every 4 steps, and a fourth every 100. It misses 75 pushes,
but its delta has the length 25, and so is divided by 4 like the others, and not by 76. A run's
deltas have at least the length 2, because equal workers push in varying order.

The divisor counts from the worker's previous delta, and not from its pull, as staleness-aware SGD does
(Zhang et al. 2016). After a barrier, N workers pull the same weights, so counting from the pull would
add up their deltas to 1 + 1/2 + ... + 1/N times their mean. A client does not know N, so the count
alone is its divisor. Its first delta has only its pull to count from, and is therefore divided at least
by the slice's *recent divisor*; see `follow_divisor`.

For non-trainable state, such as a running variance, a delta carries the new values. The slice moves the
same fraction of the way to them, so the result lies between two valid values. Only a slice's first
delta replaces them, because their initial values are arbitrary.
"""

from __future__ import annotations

import math
from typing import NamedTuple

RECENT_DIVISOR_DECAY = 0.25


class Divisor(NamedTuple):
    """What a slice does with one delta.

    Attributes:
        value: The number by which it divides the delta.
        recent: Its recent divisor afterward.
    """

    value: int
    recent: float


def choose_divisor(
    missed: int, length: int, workers: int, recent: float, *, is_first: bool
) -> Divisor:
    """Return the divisor of a delta.

    Args:
        missed: The pushes that the slice has applied since the sender's previous delta, or since its
            pull if this is its first.
        length: How many pushes of each other worker the delta may miss without being stale.
        workers: The number of workers in the run, or 0 for a client.
        recent: The slice's recent divisor, or 0 before any delta.
        is_first: True if the slice knows of no earlier delta of this sender.
    """
    counted = 1 + missed // length
    floor = math.ceil(recent) if is_first and not workers else workers
    return Divisor(max(counted, floor), follow_divisor(recent, counted))


def follow_divisor(recent: float, counted: int) -> float:
    """Return a slice's recent divisor, after a delta whose divisor was ``counted`` without any floor.

    The recent divisor follows the largest counts: with each delta it rises by at most 1, and falls by
    at most `RECENT_DIVISOR_DECAY`.

    For example, eight tasks pull the same weights, and each pushes through a new handle. Their counts
    are 1 to 8, which raise the recent divisor to 8. The next eight have the same counts, but are
    divided by 7 or 8 throughout. One straggler with a count of 100 raises it only to 9, whereas a plain
    maximum would all but discard the deltas that follow.
    """
    return min(max(float(counted), recent - RECENT_DIVISOR_DECAY), recent + 1)

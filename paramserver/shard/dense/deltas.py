"""The rule by which asynchronous workers combine their deltas, in SSP and ASP. No I/O.

A *delta* is the weights that a worker has trained, minus those that it pulled. Workers that start from
about the same weights make about the same progress, so the sum of N deltas would overshoot N times.
Their mean is stable, but advances no faster than one worker does. It is less noisy, though, and the
rule spends that on longer steps.

A worker's *pace* ``n`` is the number of pushes between its last two pulls, which is N for N equal
workers. Before its second pull, the pace is the number of workers. The rule has three parts:

1. **Look-ahead** (`LookAhead`). The worker starts from ``pulled + (1 - 1/n) / 2 * (pulled - previous
   pull)``, and pushes its result minus ``pulled``. That is a momentum between deltas (block momentum:
   Chen and Huo 2016), for which the shards need no state.
2. **Divisor** (`choose_divisor`). A slice divides the delta by one plus the number of pushes that it
   has applied since that worker's previous delta, but at least by ``n``.
3. **Learning rate** (`rate_factor`). With Adam and AdamW, the rate grows to ``min(sqrt(n), 4)`` times
   the scheduled one, as it would for a batch of ``n`` times the size (Malladi et al. 2022).

For example, four equal workers take turns. Each starts ahead by 3/8 of the last round's change, doubles
Adam's rate, and has its delta divided by 4. A lone worker has the pace 1, so no part has an effect, and
it learns what BSP does.

The divisor needs its floor because timing is uneven. Suppose that a worker has seen 12 pushes between
two pulls, and that the others then stall. Its next delta repeats almost half of those 12 pushes as its
look-ahead. Without the floor that would be added in full, and every worker would extrapolate it again.

The divisor counts from the worker's previous delta, and not from its pull, as staleness-aware SGD does
(Zhang et al. 2016). After a barrier, N workers pull the same weights, so counting from the pull would
add up their deltas to 1 + 1/2 + ... + 1/N times their mean. A client's first delta has only its pull to
count from, so its floor is the slice's *recent divisor*; see `follow_divisor`. Clients use only part 2.

Non-trainable state, such as a running variance, is never extrapolated. A delta carries its new values,
and the slice moves the same fraction of the way to them, so the result lies between two valid values.
Only a slice's first delta replaces them, because their initial values are arbitrary.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paramserver.base import Floats, aligned

SCALED_OPTIMIZERS = ("adam", "adamw")
"""The optimizers whose learning rate grows with the pace. A higher rate destabilizes the others."""
MAX_RATE_FACTOR = 4.0
RATE_RAMP_STEPS = 100
"""The number of its own steps over which a worker raises its learning rate to the full factor."""
MAX_WARMUP_SHARE = 1 / 8
"""The largest part of a worker's steps that a warm-up should take; see `warmup_steps`."""
RECENT_DIVISOR_DECAY = 0.25


class Divisor(NamedTuple):
    """What a slice does with one delta.

    Attributes:
        value: The number by which it divides the delta.
        recent: Its recent divisor afterward.
    """

    value: int
    recent: float


def choose_divisor(missed: int, pace: int, recent: float, *, is_first: bool) -> Divisor:
    """Return the divisor of a delta.

    Args:
        missed: The pushes that the slice has applied since the sender's previous delta, or since its
            pull if this is its first.
        pace: The worker's pace, or 0 for a client, which has none.
        recent: The slice's recent divisor, or 0 before any delta.
        is_first: True if the slice knows of no earlier delta of this sender.
    """
    counted = 1 + missed
    floor = math.ceil(recent) if is_first and not pace else pace
    return Divisor(max(counted, floor), follow_divisor(recent, counted))


def follow_divisor(recent: float, counted: int) -> float:
    """Return a slice's recent divisor, after a delta whose divisor was ``counted`` without any floor.

    The recent divisor follows the largest counts: with each delta it rises by at most 1, and falls by
    at most `RECENT_DIVISOR_DECAY`.

    For example, eight tasks pull the same weights, and each pushes through a new handle. Their counts
    are 1 to 8, which raise the recent divisor to 8. The next round has the same counts, but is divided
    by 7 or 8 throughout. One straggler with a count of 100 raises it only to 9, whereas a plain
    maximum would all but discard the deltas that follow.
    """
    return min(max(float(counted), recent - RECENT_DIVISOR_DECAY), recent + 1)


def rate_factor(optimizer: str, pace: int, ramp: float = 1.0) -> float:
    """Return the number by which a worker multiplies its scheduled learning rate.

    Args:
        optimizer: The name of the worker's optimizer.
        pace: The worker's pace.
        ramp: Its steps so far, as a fraction of those over which the factor grows.
    """
    if optimizer not in SCALED_OPTIMIZERS:
        return 1.0
    return 1 + (min(math.sqrt(pace), MAX_RATE_FACTOR) - 1) * min(ramp, 1.0)


def warmup_steps(steps: int, minibatches: int, workers: int) -> float:
    """Return how many of its own steps a worker takes for a warm-up of nominally ``steps`` steps.

    A warm-up counts each worker's own steps, because those are what its optimizer has seen. But the
    more ``workers`` share a run's ``minibatches``, the fewer steps each has. The warm-up is therefore
    cut to `MAX_WARMUP_SHARE` of them, though never to a smaller part of the run than on one worker.

    For example, a warm-up of 100 steps in a run of 2,000 keeps its length on two workers. On 16 workers
    it lasts 16 steps, where 100 would be four fifths of the run.
    """
    return max(min(steps, MAX_WARMUP_SHARE * minibatches / workers), steps / workers)


class LookAhead:
    """Remembers a worker's previous pull, and extrapolates from it where its local steps start.

    Call `start` after each pull, and `finish` after the local steps. One array serves as the previous
    pull and as the starting point. Both methods block, and only one thread may use the object.

    Args:
        size: The number of elements in the table.
        state: How many of them, at its end, are non-trainable state.

    Attributes:
        pace: The worker's pace at the last call of `start`.
    """

    def __init__(self, size: int, state: int) -> None:
        self._weights = aligned(size)
        self._trained = size - state
        self._extrapolated: list[slice] = []
        self._previous_version: int | None = None
        self._version = 0
        self.pace = 1

    def forget(self) -> None:
        """Forget the previous pull, because the change since then says nothing about the next one."""
        self._previous_version = None

    def start(
        self,
        pulled: Floats,
        versions: Iterable[int],
        workers: int,
        trainable: Sequence[tuple[int, int]] | None,
    ) -> Floats:
        """Return the weights from which the local steps start, float32 [size].

        Args:
            pulled: The pulled weights, float32 [size], which must not change until `finish`.
            versions: The number of updates that each slice of them contains.
            workers: The number of workers in the run.
            trainable: The (start, stop) ranges that the optimizer updates, or None for all. Two
                compressed pulls may differ in a frozen weight, which must not move for that reason.
        """
        weights = self._weights
        previous = self._previous_version
        self._version = max(versions)
        self._previous_version = None  # until `finish`, the array does not hold a pull
        self.pace = workers if previous is None else max(self._version - previous, 1)
        spans: Sequence[tuple[int, int]] = ()
        if previous is not None and self.pace > 1:
            spans = [(0, self._trained)] if trainable is None else sorted(trainable)
        self._extrapolated = [slice(start, stop) for start, stop in spans]
        done = 0
        for part in self._extrapolated:
            weights[done : part.start] = pulled[done : part.start]
            weights[part] -= pulled[part]
            weights[part] *= -(1 - 1 / self.pace) / 2
            weights[part] += pulled[part]
            done = part.stop
        weights[done:] = pulled[done:]
        return weights

    def finish(self, pulled: Floats, delta: Floats) -> None:
        """Turn the result of the local steps into the push, and remember ``pulled``.

        Args:
            pulled: As for `start`.
            delta: On entry, the trained weights minus the starting ones, float32 [size]. It receives
                the trained weights minus ``pulled``, and the new values of the non-trainable state.
        """
        weights = self._weights
        for part in self._extrapolated:
            weights[part] -= pulled[part]
            delta[part] += weights[part]
            weights[part] = pulled[part]
        state = slice(self._trained, None)
        delta[state] += pulled[state]
        self._previous_version = self._version

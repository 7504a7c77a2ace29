"""Tells when a gradient is suspicious, and which of several devices is wrong. No I/O.

A device without error correction may return finite garbage, and one such gradient would ruin the model
for all workers. Its norm alone proves nothing, because healthy data causes large gradients too. So a
norm over a worker's `NormLimit` only makes it compute again. A device is faulty if the same computation
gives results whose norms do not agree: twice on that device, or on others that outvote it.

Norms are compared within `OUTLIER_FACTOR`, which no difference in rounding between devices reaches.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_high

OUTLIER_FACTOR = 5.0
MAX_UNEXPLAINED = 100.0
"""The factor by which a delta may exceed what its gradients explain."""
FIRST_WINDOW = 100
"""The norms after which a `NormLimit` is lowered, until one of its suspicions has proved false."""


class NormLimit:
    """The norm above which one worker's gradient is *suspicious*, and must be computed again.

    The limit is `OUTLIER_FACTOR` times the largest norm that a check has confirmed. Unchecked norms
    never raise it, or a faulty device could raise it little by little. They do lower it: after each
    window, it is at most that factor times the window's largest norm.

    Each false suspicion doubles the window. Data whose gradient is large in one step of 500 therefore
    causes about four checks, however long the run is.

    Attributes:
        value: The limit. It is 0 until a norm has been confirmed.
    """

    def __init__(self) -> None:
        self.value = 0.0
        self._window = FIRST_WINDOW
        self._count = 0
        self._largest = 0.0

    def record(self, norm: float, count: int = 1) -> None:
        """Record that ``count`` gradients were accepted, of which the largest had ``norm``."""
        if math.isfinite(norm):
            self._largest = max(self._largest, norm)
        self._count += count
        if self._count >= self._window and self._largest:
            self.value = min(self.value, OUTLIER_FACTOR * self._largest)
            self._count = 0
            self._largest = 0.0

    def confirm(self, norm: float) -> None:
        """Raise the limit for a ``norm`` that a check has shown to be right, if it is finite."""
        if not self.value < norm < math.inf:
            return
        if self.value:
            self._window *= 2
        self.value = OUTLIER_FACTOR * norm
        self._count = 0
        self._largest = norm


def is_unexplained(delta: float, gradient: float, others: Iterable[tuple[float, float]]) -> bool:
    """Return True if no sound optimizer makes a ``delta`` this large from gradients up to ``gradient``.

    ``others`` has the same two norms for other steps of that optimizer, at the same learning rates. A
    delta can be far larger than most of theirs only if one of its gradients was as much larger, as with
    a rare class. Otherwise the optimizer's step was wrong, or a bit of the weights has flipped.
    """
    explained = [moved * max(gradient / cause, 1) for moved, cause in others if moved and cause]
    return bool(explained) and delta > MAX_UNEXPLAINED * median_high(explained)


def norms_agree(first: float, second: float) -> bool:
    """Return True if two results for the same examples are about as large, or both are not finite."""
    if not (math.isfinite(first) and math.isfinite(second)):
        return math.isfinite(first) == math.isfinite(second)
    return max(first, second) <= OUTLIER_FACTOR * min(first, second)


def results_agree(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return True if all the norms agree that two workers have got from the same computation."""
    return all(map(norms_agree, first, second, strict=False))


def outvoted[K](results: Mapping[K, Sequence[float]]) -> list[K] | None:
    """Return the workers that differ from the largest group whose norms agree.

    Args:
        results: The norms that each worker has got from the same computation.

    Returns:
        None if another group is as large, as when there are only two workers and they differ.
    """
    groups = [
        {worker for worker, norms in results.items() if results_agree(norms, center)}
        for center in results.values()
    ]
    largest = max(groups, key=len)
    if any(len(group) == len(largest) and group.isdisjoint(largest) for group in groups):
        return None
    return [worker for worker in results if worker not in largest]

"""Tells a worker when its gradient or its delta is suspicious. No I/O.

A device without error correction may return finite garbage, and one such gradient would ruin the model
for all workers. Its norm alone proves nothing, because healthy data causes large gradients too. So a
norm over a worker's `NormLimit` only makes it compute again.
"""

import math
from collections.abc import Iterable
from statistics import median_high

from paramserver.scheduler import OUTLIER_FACTOR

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

"""A worker's learning rate is as high as keeps it near the others. No I/O.

This is the one rule for built-in models, scripts and clients whose N workers average their deltas.
Each worker steps on an N-th of the batch, so its gradient is noisier than that of one process. Its
*drift* is how far from the others that takes it in a cycle, as a part of the norm of the trained
weights. The worker multiplies its learning rate by a *factor*, which rises while the drift is below
`MAX_DRIFT`, and falls while it is above:

- At the *ceiling*, the workers' mean moves as far as one process does. That is 1 for SGD. An optimizer
  that normalizes its steps divides them by the noise, so its ceiling is sqrt(N) (Malladi et al. 2022).
- The *floor* is an N-th of the ceiling. There a share moves a worker no further than it would move the
  weights of one process, so a lower rate could only stall the training.

For example, four workers with Adam start at 1, and stay between 0.5 and 2. For a lone worker, both
bounds are 1. Weights that start at zero have a drift of 1, so they train near the floor until they have
grown.

An exchange averages the weights, but not the momenta, which keep the workers apart for
`RESPONSE_STEPS`. So a factor above 1 needs a drift that would stay below the limit for that many steps.
With cycles of 3 steps, the factor thus exceeds 1 only while the drift is below 0.03.

SGD can diverge within a few steps, long before a cycle ends. So each of its gradients is also clipped
to what carries the worker `MAX_DRIFT` away, but not below the floor. Later steps make up the excess.
"""

from __future__ import annotations

import math
from typing import NamedTuple

MAX_DRIFT = 0.1
MAX_GROWTH = 2.0
"""The most by which a low drift counts as too low. The factor thus doubles within 20 steps at best."""
RESPONSE_STEPS = 10
"""The steps after which a new rate shows in the drift, because of an optimizer's usual momentum."""


class Distances(NamedTuple):
    """The norms that a worker has measured in the exchange of one fragment.

    Attributes:
        apart: That of the news from the others, minus its own delta.
        moved: That of its own delta.
        weights: That of the trained weights.
        part: The fragment's part of the model.
    """

    apart: float
    moved: float
    weights: float
    part: float


class StepClip(NamedTuple):
    """The ``limit`` of a gradient's norm, and the ``least`` part of it that its own step applies.

    See `paramserver_kernels.engine.magnitude.clip_factors`.
    """

    limit: float
    least: float


class DriftControl:
    """Chooses one worker's factor.

    Attributes:
        factor: The number by which the worker multiplies its learning rate.
        ceiling: The highest factor. A decoupled weight decay is not divided by the noise, so it must be
            divided by this number.
        drift: That of the last cycle, from 0 to 1; None before the first.
        norm: That of the trained weights; None until it is known.
    """

    def __init__(self) -> None:
        self.factor = 1.0
        self.ceiling = 1.0
        self.drift: float | None = None
        self.norm: float | None = None
        self._floor = 1.0
        self._cycle: list[Distances] = []
        self._steps = 0
        self._horizon = float(RESPONSE_STEPS)

    def set_workers(self, workers: float, *, normalizes: bool) -> None:
        """Set the bounds for this many ``workers``, and for an optimizer that ``normalizes`` or not."""
        self.ceiling = math.sqrt(workers) if normalizes else 1.0
        self._floor = self.ceiling / workers
        self.set_factor(self.factor)

    def set_factor(self, factor: float) -> None:
        """Adopt a factor, as far as the bounds allow."""
        self.factor = min(max(factor, self._floor), self.ceiling)

    def count_steps(self, steps: int) -> None:
        """Record that the worker has taken some more steps."""
        self._steps += steps

    def record(self, distances: Distances) -> bool:
        """Record an exchange. If it completes a cycle, adjust the factor, and return True."""
        if not math.isfinite(sum(distances)):
            return False
        self._cycle.append(distances)
        *norms, parts = zip(*self._cycle, strict=True)
        covered = sum(parts)
        if covered < 1 and not math.isclose(covered, 1):
            return False
        apart, moved, self.norm = (math.hypot(*one) / math.sqrt(covered) for one in norms)
        # If the others have run away, as from a slow worker, a lower rate would not bring it nearer.
        distance = min(apart, moved)
        self.drift = distance / max(self.norm, distance) if distance else 0.0
        with_momentum = self.drift * RESPONSE_STEPS / min(self._steps or 1, RESPONSE_STEPS)
        self.set_factor(max(self._adjusted(with_momentum), min(self._adjusted(self.drift), 1.0)))
        # The next cycle may be longer. A short one does not end a momentum, which is never averaged.
        self._horizon = max(self._steps, self._horizon / 2, RESPONSE_STEPS)
        self.restart()
        return True

    def _adjusted(self, drift: float) -> float:
        """Return the next factor, if the cycle that has just ended had this ``drift``."""
        wanted = MAX_DRIFT / max(drift, MAX_DRIFT / MAX_GROWTH)
        # Going at most half of the way keeps the factor from oscillating.
        return self.factor * math.pow(wanted, self._steps / (self._steps + RESPONSE_STEPS) / 2)

    def restart(self) -> None:
        """Begin to measure a new cycle."""
        self._cycle = []
        self._steps = 0

    def reach(self, rate: float, momentum: float) -> float:
        """Return how far SGD carries a worker for one gradient with the norm 1, with its momentum."""
        return rate / max(1 - momentum, 1 / self._horizon)

    def clip(self, reach: float) -> StepClip | None:
        """Return the clip of a step of SGD with this `reach` before the factor, if it needs one."""
        if self.norm is None or self._floor == self.ceiling or not reach:
            return None
        return StepClip(MAX_DRIFT * self.norm / (self.factor * reach), self._floor / self.factor)

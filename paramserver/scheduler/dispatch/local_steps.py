"""Chooses the number of local steps from measured times, for ``train.local_steps = "auto"``. No I/O.

Workers should wait for a fifth of their time, so they should compute four times as long as an exchange
takes. Each exchange is measured in steps of the worker that made it. Once every worker could have made
two, the number becomes four times their median. It is at least `MIN_LOCAL_STEPS`, and at most what
leaves each worker `ENOUGH_ROUNDS` exchanges in the run, because longer deltas learn less from an
example. It has *settled* when it would change by less than `TOLERANCE`, and then stays as it is.

For example, a step takes 5 ms, and a pull and a push together 150 ms, which is 30 steps. The number
goes from 10 to 120. The links are now less busy, so an exchange takes 26 steps, and 120 has settled.

The scheduler applies this rule to deltas, and a script's workers apply it to their rounds.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

from paramserver.config import MAX_LOCAL_STEPS, MIN_LOCAL_STEPS
from paramserver.scheduler.advice import ENOUGH_ROUNDS

WAITING_SHARE = 0.2
"""The part of their time for which workers should wait."""
TOLERANCE = 0.25
MIN_SAMPLES = 4


def most_steps(steps_per_worker: float) -> int:
    """Return the most local steps that leave enough exchanges in ``steps_per_worker`` steps."""
    return int(min(max(steps_per_worker / ENOUGH_ROUNDS, MIN_LOCAL_STEPS), MAX_LOCAL_STEPS))


def suited_steps(exchange: float, most: int) -> int:
    """Return the local steps for exchanges that last ``exchange`` steps, but at most ``most``."""
    wanted = exchange * (1 - WAITING_SHARE) / WAITING_SHARE
    return round(min(max(wanted, MIN_LOCAL_STEPS), most))


def computing_share(exchange: float, steps: int) -> float:
    """Return the part of its time for which a worker computes, if ``exchange`` is measured in steps."""
    return steps / (exchange + steps)


@dataclass
class LocalStepsTuner:
    """The number of local steps of a run, and the measurements for its next review.

    Attributes:
        steps: The current number.
        samples: The durations of the exchanges since the last review, each measured in steps.
        announced: The settled number that the user was last told, or 0.
    """

    steps: int
    samples: list[float] = field(default_factory=list)
    announced: int = 0

    def measure(self, exchange: float, workers: int) -> float | None:
        """Record the duration of an exchange in steps; return the median if a review is due."""
        self.samples.append(exchange)
        if len(self.samples) < max(2 * workers, MIN_SAMPLES):
            return None
        median = statistics.median(self.samples)
        self.samples = []
        return median

    def adapt(self, exchange: float, most: int) -> bool:
        """Fit the number to exchanges that last ``exchange`` steps; return True if it has settled."""
        wanted = suited_steps(exchange, max(most, MIN_LOCAL_STEPS))
        if self.steps <= most and abs(wanted - self.steps) < TOLERANCE * self.steps:
            return True
        self.steps = wanted
        return False

    def is_news(self) -> bool:
        """Return True, once, if the number is at least twice or at most half the one last announced."""
        if self.announced / 2 < self.steps < 2 * self.announced:
            return False
        self.announced = self.steps
        return True

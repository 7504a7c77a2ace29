"""Estimates the weight of a whole step's loss from that of one worker's share. No I/O.

A loss with class weights or a mask is divided by the sum of its examples' weights. If each worker
divided by its own sum, a share with a rare, heavy example would count no more than one without, and
the model would learn less of that class. A worker hears the others' sums only in the next exchange, so
it predicts them from its own, by a linear regression over the recent exchanges:

- If the examples are drawn independently, the slope is 0, and the others are expected to be as usual.
- If a batch has examples of one kind, such as of one length, it is 1, and they are like this worker.
- If all batches have the same weight, it is negative, and the others have what this worker lacks.

For example, two workers have 16 examples each, whose weights usually add up to 30. If one worker's
add up to 50, its gradient counts 50 / 80 in the step, and not half.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nodes.frameworks.loop.step.context import LoopKey

RECENT_EXCHANGES = 100
"""The number of exchanges over which a regression forgets."""


class Weighed(NamedTuple):
    """The sum of the loss's weights for a number of examples."""

    weight: float = 0.0
    examples: int = 0


@dataclass(slots=True)
class _Regression:
    """Running moments of the mean weight of an example: this worker's, and that of all others."""

    count: int = 0
    own: float = 0.0
    others: float = 0.0
    variance: float = 0.0
    covariance: float = 0.0

    def add(self, own: float, others: float) -> None:
        """Add the means of one exchange."""
        self.count = min(self.count + 1, RECENT_EXCHANGES)
        rate = 1 / self.count
        own_error = own - self.own
        others_error = others - self.others
        self.own += rate * own_error
        self.others += rate * others_error
        self.variance = (1 - rate) * (self.variance + rate * own_error * own_error)
        self.covariance = (1 - rate) * (self.covariance + rate * own_error * others_error)

    def predict(self, own: float, least_slope: float) -> float:
        """Return the others' mean in a step in which this worker has the mean ``own``."""
        slope = self.covariance / self.variance if self.variance else 0.0
        # A few exchanges can suggest any slope, so it stays between the two extreme cases.
        return max(self.others + min(max(slope, least_slope), 1.0) * (own - self.own), 0.0)


class LossWeights:
    """What one worker knows of the weights in each loop over microbatches.

    Attributes:
        unsent: Its own since its last note.
    """

    def __init__(self) -> None:
        self.unsent: dict[LoopKey, Weighed] = {}
        self._regressions: dict[LoopKey, _Regression] = {}

    def record(self, key: LoopKey, own: Weighed) -> None:
        """Keep the weight of this worker's share for its next note."""
        weight, examples = self.unsent.get(key, Weighed())
        self.unsent[key] = Weighed(weight + own.weight, examples + own.examples)

    def receive(
        self,
        own: Mapping[LoopKey, tuple[float, int]],
        others: Sequence[Mapping[LoopKey, tuple[float, int]]],
    ) -> None:
        """Learn from the `unsent` weights in the notes of one exchange."""
        for key, (weight, examples) in own.items():
            if theirs := [Weighed(*one[key]) for one in others if key in one]:
                mean = sum(one.weight for one in theirs) / sum(one.examples for one in theirs)
                self._regressions.setdefault(key, _Regression()).add(weight / examples, mean)

    def factor(self, key: LoopKey, own: Weighed, step_examples: int) -> float:
        """Return the factor on a share's mean gradient, which the workers then average by examples."""
        rest = step_examples - own.examples
        if not own.weight or rest <= 0 or key not in self._regressions:
            return 1.0
        mean = own.weight / own.examples
        others = self._regressions[key].predict(mean, least_slope=-own.examples / rest)
        return mean * step_examples / (own.weight + others * rest)

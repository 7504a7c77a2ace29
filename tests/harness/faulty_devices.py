"""Built-in workers whose NumPy device damages the gradients that it computes."""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver.base.arrays import Floats

Damage = Callable[[Floats], None]
FOR_GOOD = 1 << 60
"""The end of a range of gradients that a device never recovers from."""


def scale(values: Floats) -> None:
    """Multiply all values by 1,000."""
    values *= 1000


def flip_exponent(values: Floats) -> None:
    """Set the highest bit of the exponent in the largest value that does not have it."""
    values.view(np.uint32)[(np.abs(values) * (np.abs(values) < 1)).argmax()] |= 1 << 30


def noise(values: Floats) -> None:
    """Replace the values with large random numbers."""
    values[:] = np.random.default_rng().normal(0, 100, values.size)


def nan(values: Floats) -> None:
    """Replace one value with NaN."""
    values[3] = np.nan


@dataclass
class FaultyGradients:
    """Damages the gradients whose numbers are in ``faulty``. Number 0 is the known-answer test's.

    The damage precedes the norm and the local optimizer, as that of a real device would.
    """

    damage: Damage
    faulty: Container[int]
    count: int = 0

    def __call__(self, compute: Any) -> Any:
        """Change a `ModelCompute`, and return it."""
        learner = compute._learner
        enqueue = learner._enqueue_gradient

        def enqueue_faulty(weights: Any, rows: int, step: int, gradient: Any, where: Any) -> None:
            enqueue(weights, rows, step, gradient, where)
            learner._engine._dispatch(self._strike, gradient.flat.data)

        learner._enqueue_gradient = enqueue_faulty
        return compute

    def _strike(self, gradient: Floats) -> None:
        if self.count in self.faulty:
            self.damage(gradient)
        self.count += 1

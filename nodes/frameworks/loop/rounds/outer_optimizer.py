"""The outer optimizer of a script's rounds: SGD with Nesterov momentum on the workers' mean change.

Its step has two parts. The first leads to the workers' mean, and is taken at the end of a round. The
rest is *pending* until the next microbatch. So the script validates and saves the mean, which suits the
workers' running statistics, as weights beyond those of every worker would not.

For example, a weight starts a round at 10, and the workers end it at a mean of 8. With a momentum of
0.5 and no earlier velocity, the script sees 8, and the next microbatch is computed at 7.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import numpy as np

from nodes.run import OuterOptimizerConfig
from paramserver.base import Floats

INNER_MEMORY = 10
"""The steps over which a script's own optimizer already averages, with the usual momentum of 0.9."""


class OuterOptimizer:
    """Computes the pending steps of the trained tensors. It is saved with the script's objects.

    Attributes:
        rounds: The number of rounds that have trained.
        pending: What has yet to be subtracted from each tensor, by its name.
        means: The checksum of each trained tensor, as the last round has left it.
    """

    def __init__(self, settings: OuterOptimizerConfig) -> None:
        self._settings = settings
        self.rounds = 0
        self.pending = dict[str, Floats]()
        self.means = dict[str, int]()
        self._velocities = dict[str, Floats]()

    @property
    def is_idle_alone(self) -> bool:
        """True if a round leaves a lone worker with the weights that it has trained."""
        return (
            self._settings.learning_rate == 1 and not self._settings.momentum and not self.pending
        )

    def momentum(self, weights: Collection[float], steps: int) -> float:
        """Return the momentum after a round of ``steps``, whose workers' ``weights`` add up to 1.

        The mean of N workers has 1/sqrt(N) of one worker's noise, which allows a step that is sqrt(N)
        times as long. A momentum of ``1 - 1/sqrt(N)`` gives that. The same noise follows from the
        weights if they are unequal, so a worker with a tiny share barely raises the momentum.

        A short round needs less. Its mean is nearly what synchronous steps would give, and the user has
        tuned the learning rate for those. So the first `INNER_MEMORY` steps of a round do not count.
        """
        momentum = self._settings.momentum
        if momentum is None:
            long_part = 1 - INNER_MEMORY / max(steps, INNER_MEMORY)
            momentum = long_part * max(1 - math.hypot(*weights), 0.0)
        return min(momentum, self._settings.momentum_limit(self.rounds))

    def step(self, name: str, change: Floats, momentum: float) -> None:
        """Advance a tensor's velocity, and set its pending step.

        ``change`` is its value at the round's first microbatch minus the workers' mean at the end.
        """
        rate = self._settings.learning_rate
        velocity = self._velocities.get(name, np.float32(0)) * np.float32(momentum) + change
        self._velocities[name] = velocity
        if momentum or rate != 1:
            self.pending[name] = (
                np.float32(rate * momentum) * velocity + np.float32(rate - 1) * change
            )

    def keep_only(self, names: Collection[str]) -> None:
        """Drop the pending steps and the velocities of all other tensors."""
        for values in (self.pending, self.means, self._velocities):
            for name in values.keys() - names:
                del values[name]

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {
            "rounds": self.rounds,
            "pending": self.pending,
            "means": self.means,
            "velocities": self._velocities,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the result of `state_dict`."""
        self.rounds = state["rounds"]
        self.pending = state["pending"]
        self.means = state["means"]
        self._velocities = state["velocities"]

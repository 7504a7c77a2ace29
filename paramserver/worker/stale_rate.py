"""Replaces the momentum of stale gradients by a higher learning rate, as far as that is safe. No I/O.

A gradient that is N updates late acts as a momentum itself (Mitliagkas et al. 2016), and a real one on
top of that makes the weights oscillate. So the shards use none for the gradients of several workers.
The rule of `paramserver.client.deltas.drift` then chooses the rate. At its ceiling, a gradient moves
the weights as far as it does with the momentum. The rate starts at an N-th of that, but not below the
recipe's own, and rises while the weights move little between a worker's two pulls.
"""

from __future__ import annotations

import numpy as np

from paramserver.client import Distances, DriftControl, PulledTable
from paramserver.config import MAX_RATE, MOMENTUM_OPTIMIZERS, Optimizer
from paramserver.scheduler.messages import TrainRange

STALENESS_HARM = 10.0
"""How much more that movement counts than the drift of deltas, which a worker's own steps correct."""
SAMPLE_SIZE = 1 << 14
"""About the most weights that are measured, which keeps that quick enough for the event loop."""


class StaleRate:
    """The rate of one worker's pushes.

    Attributes:
        control: Has the factor.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._previous: np.ndarray | None = None
        self._highest_rate = 0.0
        self.control = DriftControl()

    def _scheduled(self, work: TrainRange, version: int) -> tuple[float, float]:
        """Return the rate of a gradient of the weights of ``version``, and its lost momentum."""
        update = version + work.workers
        rate, momentum, _ = self._optimizer.hyperparameters_at(update, work.learning_rate)
        is_lost = work.workers > 1 and self._optimizer.name in MOMENTUM_OPTIMIZERS
        return rate, momentum if is_lost else 0.0

    def record_pull(self, work: TrainRange, pulled: PulledTable) -> bool:
        """Adjust the factor to the newly ``pulled`` weights; return False if there is none."""
        control = self.control
        rate, momentum = self._scheduled(work, min(pulled.versions))
        self._highest_rate = max(self._highest_rate, rate)
        control.set_workers(min(work.workers, 1 / (1 - momentum)), normalizes=False)
        previous = self._previous
        self._previous = None
        if momentum and rate:
            self._previous = pulled.weights[:: pulled.weights.size // SAMPLE_SIZE | 1].astype(float)
        if previous is None or self._previous is None:
            control.set_factor(0.0)
            return False
        distance = STALENESS_HARM * float(np.linalg.norm(self._previous - previous))
        distance *= self._highest_rate / rate  # or the factor would undo the decay of the schedule
        control.count_steps(work.workers)
        return control.record(Distances(distance, distance, float(np.linalg.norm(previous)), 1.0))

    def rate(self, work: TrainRange, version: int) -> float | None:
        """Return the rate of a gradient of the weights of ``version``, or None for the schedule's."""
        rate, momentum = self._scheduled(work, version)
        if not momentum:
            return work.learning_rate
        return min(self.control.factor * rate / (1 - momentum), MAX_RATE)

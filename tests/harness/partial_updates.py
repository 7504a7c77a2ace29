"""An oracle for a table whose pushes leave tensors out: an optimizer that treats each tensor alone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from random import Random

import numpy as np

from paramserver.config.spec.table import Optimizer, optimizer_spec
from paramserver_kernels.optimizer import Update, state_count
from paramserver_kernels.reference.optimizer import ReferenceOptimizer

Tensors = dict[str, np.ndarray]

SHAPES = {"a": (3,), "b": (50, 41), "c": (0,), "d": (7, 1), "e": (1100,), "f": (1,)}
ONES = {name: np.ones(shape, np.float32) for name, shape in SHAPES.items()}
"""In slices of 4 KiB, some of these tensors share a slice, and others span several."""


class PerTensorOptimizer:
    """Steps only the tensors that have a gradient, each with its own step count, as PyTorch does.

    It rounds as the shards do, so their ``weights`` must be equal bit for bit.
    """

    def __init__(self, initial: Tensors, optimizer: Optimizer) -> None:
        self.weights = {name: np.array(array, np.float32) for name, array in initial.items()}
        self.updates = 0
        self._optimizer = optimizer
        self._reference = ReferenceOptimizer(optimizer_spec(optimizer))
        self._steps = Counter[str]()
        self._state: dict[str, tuple[np.ndarray, ...]] = {}

    def step(
        self, gradient: Mapping[str, np.ndarray], scale: float = 1.0, rate: float | None = None
    ) -> None:
        """Replace ``weights`` by the result of one update; earlier values stay as they were."""
        scheduled, _, step = self._optimizer.hyperparameters_at(self.updates, rate)
        if step == 1:
            count = state_count(self._optimizer.name)
            self._state = {
                k: tuple(np.zeros((count, *v.shape), "f4")) for k, v in self.weights.items()
            }
            self._steps.clear()
        self.updates += 1
        self.weights = dict(self.weights)
        for name, values in gradient.items():
            self._steps[name] += 1
            old = self.weights[name]
            new = self.weights[name] = np.empty_like(old)
            state = self._state[name]
            self._reference.apply(
                Update(old, new, state, values, scale, scheduled, self._steps[name])
            )


def some_gradients(random: Random, like: Tensors) -> Tensors:
    """Return random gradients for none, some or all of the tensors."""
    share = random.choice((0.2, 0.5, 0.5, 1.0))
    rng = np.random.default_rng(random.getrandbits(32))
    chosen = [name for name in like if random.random() < share]
    return {name: rng.standard_normal(like[name].shape, np.float32) for name in chosen}


def add_gradients(first: Tensors, second: Tensors) -> Tensors:
    """Return the sum of two microbatches, which has the tensors that either has."""
    return first | second | {name: first[name] + second[name] for name in first if name in second}


def differences(found: Tensors, expected: Tensors) -> list[str]:
    """Return the names of the ``found`` tensors that are not exactly as ``expected``."""
    return [name for name, array in found.items() if not np.array_equal(array, expected[name])]

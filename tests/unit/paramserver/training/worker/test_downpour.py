"""Downpour SGD: when a worker pulls, and which gradients it accumulates between pushes."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.config.spec.table import Optimizer
from paramserver.training.task import StepResult
from paramserver.training.worker.downpour import Downpour
from paramserver.training.worker.prefetch import WeightPrefetcher


class FakePrefetcher:
    """A fake prefetcher that counts pulls; each pull advances the version by 10."""

    def __init__(self) -> None:
        self.iteration = -1
        self.count = 0
        self._fresh = False
        self.front = SimpleNamespace(versions=np.zeros(2))

    async def next(self, iteration: int) -> None:
        self.iteration = iteration
        self.count = self.count + 1
        self._fresh = True
        self.front.versions = self.front.versions + 10

    def weights(self) -> Floats | None:
        fresh = self._fresh
        self._fresh = False
        return np.full(1, self.count, np.float32) if fresh else None


@pytest.mark.parametrize(
    ("every", "expected"),
    [
        (2, [(1, 2, False), (2, 2, True), (3, 1, False), (4, 2, False), (5, 2, True)]),
        (4, [(1, 4, False), (2, 1, False), (3, 4, False)]),
        (8, [(1, 4, False), (None, 1, False), (2, 4, False)]),
        (10, [(1, 4, False), (None, 1, False), (None, 2, False), (2, 2, True)]),
    ],
)
async def test_pull_and_push_intervals_are_independent(
    every: int, expected: list[tuple[int | None, int, bool]]
) -> None:
    calls: list[tuple[int | None, int, bool]] = []
    rates = []

    async def accrue(
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        update: int,
        out: Floats,
        fixed_rate: float | None,
        more: bool,
    ) -> StepResult:
        calls.append((None if weights is None else int(weights[0]), len(pieces), more))
        rates.append(optimizer.rate_at(update, fixed_rate))
        return StepResult(sum(map(len, pieces)), {"loss": 1.0})

    pulls: Any = FakePrefetcher()
    optimizer = Optimizer(learning_rate=[(0, 1.0), (11, 0.5)])
    own = Downpour(cast(WeightPrefetcher, pulls), 4, every, accrue)
    out = np.empty(1, np.float32)
    for steps in (4, 1, 4):  # the second push is the last one of an epoch
        pieces = [Span(at, at + 8) for at in range(0, 8 * steps, 8)]
        result = await own.train(0, pieces, out)
        assert result.examples == 8 * steps
    assert calls == expected
    # The first pull returns version 10; the rate drops at version 11, so after the second pull.
    assert rates == [1.0 if one[0] == 1 else 0.5 for one in calls]
    pulls.iteration = -1  # an evaluation replaced the weights
    await own.train(0, [Span(0, 8)], out)
    assert calls[-1][0] == pulls.count, "it pulls again"

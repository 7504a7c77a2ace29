"""When a worker that takes steps of its own pulls, and what it computes then."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.spec.table import Optimizer
from paramserver.training.task import StepResult
from paramserver.training.worker.downpour import Downpour
from paramserver.training.worker.prefetch import WeightPrefetcher


class Pulls:
    """Counts the pulls; each brings the weights of ten updates more."""

    def __init__(self) -> None:
        self.iteration = -1
        self.count = 0
        self._fresh = False
        self.front = SimpleNamespace(versions=np.zeros(2))

    async def next(self, step: int | None, iteration: int) -> None:
        self.iteration, self.count, self._fresh = iteration, self.count + 1, True
        self.front.versions = self.front.versions + 10

    def weights(self) -> Floats | None:
        fresh, self._fresh = self._fresh, False
        return np.full(1, self.count, np.float32) if fresh else None


@pytest.mark.parametrize(
    ("every", "wanted"),
    [
        (2, [(1, 2, False), (2, 2, True), (3, 1, False), (4, 2, False), (5, 2, True)]),
        (4, [(1, 4, False), (2, 1, False), (3, 4, False)]),
        (8, [(1, 4, False), (None, 1, False), (2, 4, False)]),
        (10, [(1, 4, False), (None, 1, False), (None, 2, False), (2, 2, True)]),
    ],
)
async def test_pulls_and_pushes_have_periods_of_their_own(
    every: int, wanted: list[tuple[int | None, int, bool]]
) -> None:
    taken: list[tuple[int | None, int, bool]] = []
    rates = []

    async def accrue(
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        more: bool,
    ) -> StepResult:
        taken.append((None if weights is None else int(weights[0]), len(pieces), more))
        rates.append(rate)
        return StepResult(sum(map(len, pieces)), {"loss": 1.0})

    pulls: Any = Pulls()
    optimizer = Optimizer(learning_rate=[(0, 1.0), (11, 0.5)])
    own = Downpour(cast(WeightPrefetcher, pulls), 4, every, optimizer, accrue)
    out = np.empty(1, np.float32)
    for steps in (4, 1, 4):  # the second push is the last one of an epoch
        pieces = [Span(at, at + 8) for at in range(0, 8 * steps, 8)]
        result = await own.train(0, pieces, out)
        assert result.examples == 8 * steps
    assert taken == wanted
    # The first pull brings version 10: a push later it is the next one's turn.
    assert rates == [1.0 if one[0] == 1 else 0.5 for one in taken]
    pulls.iteration = -1  # an evaluation had other weights
    await own.train(0, [Span(0, 8)], out)
    assert taken[-1][0] == pulls.count, "it pulls again"

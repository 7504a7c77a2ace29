"""A worker's own steps between pushes and pulls, each of which has a period of its own.

This is Downpour SGD of Dean et al., "Large Scale Distributed Deep Networks" (2012), section 4.1. The
shards apply the gradients, by AdaGrad in the paper.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.spec.table import Optimizer
from paramserver.training.task import StepResult
from paramserver.training.worker.prefetch import WeightPrefetcher


class Downpour:
    """Trains a worker's own weights, and takes those of the shards instead after ``every`` steps.

    A push has the gradients of ``local_steps`` steps. The last one of an epoch may have fewer, and counts as
    a whole one: so pulls and pushes stay in step. ``accrue`` is `nodes.worker.compute.Compute.accrue`,
    off the event loop.
    """

    def __init__(
        self,
        pulling: WeightPrefetcher,
        local_steps: int,
        every: int,
        optimizer: Optimizer,
        accrue: Callable[..., Awaitable[StepResult]],
    ) -> None:
        self._pulling = pulling
        self._local_steps = local_steps
        self._every = every
        self._optimizer = optimizer
        self._accrue = accrue
        self._pulls = 0
        self._left = 0
        self._pushed = 0

    def __repr__(self) -> str:
        return f"<Downpour: {self._left} of {self._every} steps until the next pull>"

    async def train(self, epoch: int, pieces: Sequence[Span], out: Floats) -> StepResult:
        """Take a step on each piece of the epoch's order; write the sum of their mean gradients."""
        result: StepResult | None = None
        missing = max(self._local_steps - len(pieces), 0)
        while pieces:
            pulling = self._pulling
            if not self._left or pulling.iteration != self._pulls:
                self._pulls += 1
                await pulling.next(None, self._pulls)
                self._left, self._pushed = self._every, 0
            now, pieces = pieces[: self._left], pieces[self._left :]
            self._left -= len(now)
            rate = self._optimizer.rate_at(int(pulling.front.versions.min()) + self._pushed)
            more = result is not None
            found = await self._accrue(pulling.weights(), epoch, now, rate, out, more)
            result = found if result is None else result + found
        assert result is not None
        self._left = max(self._left - missing, 0)
        self._pushed += 1
        return result

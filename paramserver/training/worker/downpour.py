"""Downpour SGD: local steps, with separate intervals for pushes and for pulls.

Dean et al., "Large Scale Distributed Deep Networks" (2012), section 4.1. The shards apply the pushed
gradients, with AdaGrad in the paper.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from paramserver.base import Floats, Span
from paramserver.training.task import StepResult
from paramserver.training.worker.prefetch import WeightPrefetcher


@dataclass(eq=False, repr=False)
class Downpour:
    """Trains a local copy of the weights, and replaces it with the shards' copy periodically.

    The last push of an epoch may cover fewer steps. It still counts as ``local_steps`` steps, which
    keeps pulls aligned with pushes.

    Args:
        prefetcher: Pulls the weights.
        local_steps: Steps per push.
        pull_every: Steps per pull.
        train_locally: Takes the steps; has the signature of `ComputeThread.train_locally`.
    """

    prefetcher: WeightPrefetcher
    local_steps: int
    pull_every: int
    train_locally: Callable[..., Awaitable[StepResult]]

    def __post_init__(self) -> None:
        self._pulls = self._steps_until_pull = self._pushes_since_pull = 0

    async def train(
        self, epoch: int, batches: Sequence[Span], out: Floats, fixed_rate: float | None = None
    ) -> StepResult:
        """Take one step per minibatch, and write the sum of their mean gradients to ``out``.

        A ``fixed_rate`` replaces the scheduled learning rate.
        """
        result: StepResult | None = None
        missing = max(self.local_steps - len(batches), 0)
        while batches:
            prefetcher = self.prefetcher
            if not self._steps_until_pull or prefetcher.iteration != self._pulls:
                self._pulls += 1
                await prefetcher.next(self._pulls)
                self._steps_until_pull = self.pull_every
                self._pushes_since_pull = 0
            now = batches[: self._steps_until_pull]
            batches = batches[self._steps_until_pull :]
            self._steps_until_pull -= len(now)
            update = int(prefetcher.front.versions.min()) + self._pushes_since_pull
            weights = prefetcher.weights()
            add = result is not None
            found = await self.train_locally(weights, epoch, now, update, out, fixed_rate, add)
            result = found if result is None else result + found
        assert result is not None
        self._steps_until_pull = max(self._steps_until_pull - missing, 0)
        self._pushes_since_pull += 1
        return result

"""The loop of an SSP or ASP worker: pull the weights, take local steps, and push the delta.

Each assignment is one delta. The worker does not pull ahead, because from weights that lack its last
delta, it would make the same progress again. `paramserver.shard.dense.deltas` has the rule by which
the deltas of all workers are combined.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from typing import NamedTuple

from paramserver.base import STRAGGLER_FACTOR, Span, aligned
from paramserver.scheduler import delta_excess, describe_excess, exploded, is_outlier
from paramserver.scheduler.messages import MAX_NORM, MAX_REASON_CHARS, DeltaNorm, TrainRange
from paramserver.shard import LookAhead
from paramserver.training.task import StepResult
from paramserver.training.worker.local_schedule import Sharing
from paramserver.training.worker.pushing import PushingTrainer
from paramserver_kernels.engine.magnitude import euclidean_norm

log = logging.getLogger(__name__)


class _Attempt(NamedTuple):
    """The outcome of the local steps for one delta.

    Attributes:
        result: Their metrics.
        norm: The norm of the delta.
        outlier: Describes the delta if it is far larger than those of the other workers.
    """

    result: StepResult
    norm: DeltaNorm
    outlier: str | None


class DeltaTrainer(PushingTrainer):
    """Trains on the assignments of one incarnation of a worker that pushes deltas."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._delta = aligned(self.spec.table.size)
        self._look_ahead = LookAhead(self.spec.table.size, self.spec.table.state)
        self._stage: Span | None = None
        self._step_seconds: float | None = None
        self._largest_loss = 0.0  # of the deltas that it has pushed in this stage

    async def train(self, work: TrainRange, _: asyncio.TaskGroup) -> None:
        """Train one delta and push it, and add the outcome to the next report to the scheduler.

        With a high learning rate, any optimizer has a small chance to diverge. N workers take that
        chance N times, and a single such delta would ruin the weights for all of them. So would the
        garbage of a faulty device. The worker therefore discards a suspicious delta, and starts over.
        `paramserver.scheduler.machine.table.suspects` says what follows if that does not help.

        Raises:
            ParamserverError: The pull or the push failed.
        """
        self.stopwatch.start()
        span = Span(work.start, work.stop)
        size = max(work.batch_size // work.local_steps, 1)
        batches = [Span(at, min(at + size, span.stop)) for at in range(span.start, span.stop, size)]
        is_trial = not work.histories and work.workers > 1
        if is_trial:
            del batches[1:]

        first = last = await self._pull_and_train(work, batches)
        examples = f"positions {span.start} to {span.stop} of epoch {work.epoch}"
        if first.outlier or self._has_diverged(first.result, work.epoch):
            log.warning(
                "local training on %s diverged: repeating it with a fresh optimizer", examples
            )
            self._start_over()
            last = await self._pull_and_train(work, batches)
        if not self.thread.check_finite(last.result, examples):
            return

        if is_trial or last.outlier:
            self._start_over()
        else:
            update = await self.prepare_push(last.result, self._delta)
            if not await self.push(work, span, update, pace=self._look_ahead.pace):
                return
            self._largest_loss = max(self._largest_loss, _mean_loss(last.result))
        pending = self.reporter.pending
        pending.norm = last.norm
        pending.outlier = last.outlier or first.outlier
        pending.learning_rate = self.thread.schedule.last_rate

    async def _pull_and_train(self, work: TrainRange, batches: list[Span]) -> _Attempt:
        """Pull the weights, take local steps from a point ahead of them, and compute the delta."""
        spec = self.spec
        thread = self.thread
        look_ahead = self._look_ahead
        stage = spec.stage_epochs(work.epoch)
        if stage != self._stage:
            self._stage = stage
            self._largest_loss = 0.0
            look_ahead.forget()
        phase = spec.optimizer.phase_at(work.minibatches)
        trainable = None if phase is None else phase.trainable
        minibatches = math.ceil(spec.examples * work.local_steps / work.batch_size) * len(stage)
        self.reporter.compute_timeout = self._timeout(len(batches))

        await self.prefetcher.next(work.step)
        pulled = self.prefetcher.front.weights
        versions = self.prefetcher.front.versions.tolist()
        began = time.monotonic()
        with self.stopwatch.measure("compute"):
            start = await thread.run(look_ahead.start, pulled, versions, work.workers, trainable)
            thread.schedule.sharing = Sharing(look_ahead.pace, work.workers, minibatches)
            result = await thread.train_locally(
                start, work.epoch, batches, work.minibatches, self._delta, work.learning_rate
            )
            result = await thread.measured(result, self._delta)
            size = await self._measure(result)
            if result.finite:
                await thread.run(look_ahead.finish, pulled, self._delta)
        self._step_seconds = (time.monotonic() - began) / len(batches)
        return self._judge(work, batches, result, size)

    async def _measure(self, result: StepResult) -> float:
        """Return the norm of the delta's trainable part, or `MAX_NORM` if any value is out of range.

        Running statistics would hide an outlier, because they move far more than weights do.
        """
        table = self.spec.table
        if not result.finite or result.norm is None or result.norm >= MAX_NORM:
            return MAX_NORM
        if not table.state:
            return result.norm
        return await self.thread.run(euclidean_norm, self._delta[: table.size - table.state])

    def _judge(
        self, work: TrainRange, batches: list[Span], result: StepResult, size: float
    ) -> _Attempt:
        """Compare a delta whose norm is ``size`` with the histories in its assignment.

        A hard example gives a converged model a far larger delta than any before. Another worker would
        confirm that. A lone worker has only its loss to show it, and gradients grow with the loss.
        """
        rate = self.thread.schedule.effective_rate
        if rate is None:
            rate = self.spec.optimizer.rate_at(work.minibatches, work.learning_rate)
        stage = self.spec.stage_epochs(work.epoch).start
        norm = DeltaNorm(size, len(batches), sum(map(len, batches)), rate, stage)
        multiple = delta_excess(norm, work.histories)
        if multiple and work.workers == 1 and 0 < self._largest_loss < _mean_loss(result):
            multiple *= self._largest_loss / _mean_loss(result)
        if multiple is None or not is_outlier(multiple):
            return _Attempt(result, norm, None)
        excess = describe_excess(multiple if size < MAX_NORM else math.inf)
        outlier = f"its delta on {self.reporter.device} was {excess}"
        return _Attempt(result, norm, outlier[:MAX_REASON_CHARS])

    def _has_diverged(self, result: StepResult, epoch: int) -> bool:
        """Return True if local steps have given NaN or infinity, or an exploded loss."""
        is_pretraining = self.spec.pretraining_layer_at(epoch) is not None  # with another loss
        return not result.finite or (
            not is_pretraining and exploded(_mean_loss(result), self.spec.untrained_loss)
        )

    def _start_over(self) -> None:
        """Forget the last local steps: the next ones have a fresh optimizer, and no look-ahead."""
        self.thread.schedule.restart()
        self._look_ahead.forget()

    def _timeout(self, steps: int) -> float:
        """Return the seconds after which the device counts as hung in this many local steps."""
        if self._step_seconds is None:
            return self.spec.timeout * steps
        return max(self.spec.timeout, STRAGGLER_FACTOR * self._step_seconds * steps)


def _mean_loss(result: StepResult) -> float:
    return result.sums.get("loss", 0.0) / max(result.examples, 1)

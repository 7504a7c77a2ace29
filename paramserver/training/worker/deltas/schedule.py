"""Chooses the hyperparameters of a worker's local steps, and when its optimizer is reset. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.base import Span
from paramserver.config import OptimizerPhase, TableRunSpec
from paramserver.scheduler.messages import DeltaPlan
from paramserver.shard import RATE_RAMP_STEPS, rate_factor
from paramserver.training.task import LocalSteps, OptimizerStep

MAX_BACKOFF = 4
"""The most by which divergences divide the rate, since an extreme example looks like one too."""


class LocalSchedule:
    """Plans the local optimizer steps of one incarnation of a worker.

    An example is trained at the rate that BSP would use for it, times the `rate_factor` for Adam. A
    lone worker thus takes the same steps as BSP. The optimizer's state starts afresh when the worker
    joins, in each phase of pretraining, and after ``reset_every`` of the worker's own steps.

    The warm-up counts from the worker's own start, because a late worker's optimizer needs it too.
    Neither the warm-up, the factor nor `back_off` applies to a rate that an operator has set.

    Attributes:
        last_rate: The learning rate of the last step that was planned.
    """

    def __init__(self, spec: TableRunSpec) -> None:
        self._spec = spec
        self._phase: OptimizerPhase | None = None
        self._taken = 0  # steps in this phase
        self._minibatches = 0.0  # those of all workers together, during these steps
        self._full_rate = math.inf  # of the last step, without the warm-up
        self._max_rate = math.inf
        self.last_rate = 0.0

    def next_steps(self, plan: DeltaPlan, epoch: int, batches: Sequence[Span]) -> LocalSteps:
        """Return the steps on some ``batches`` of an epoch. If they are not taken, call `restart`."""
        steps = [self._next_step(plan, epoch, batch) for batch in batches]
        self.last_rate = steps[-1].rate
        return LocalSteps(epoch, batches, steps)

    def _next_step(self, plan: DeltaPlan, epoch: int, batch: Span) -> OptimizerStep:
        spec = self._spec
        optimizer = spec.optimizer
        minibatch = spec.minibatch_at(epoch, batch.start, plan.batch_size)
        update = max(minibatch + plan.schedule_offset, 0)
        phase = optimizer.phase_at(update)
        if phase is not self._phase:
            self._phase = phase
            self._max_rate = math.inf
            self.restart()
        number = 1 + (self._taken % optimizer.reset_every if optimizer.reset_every else self._taken)
        share = spec.share_of(plan.batch_size, plan.workers)
        self._taken += 1
        self._minibatches += plan.workers * share / min(plan.batch_size, spec.examples)
        rate, momentum, _ = optimizer.hyperparameters_at(update, plan.learning_rate, warms_up=False)
        if plan.learning_rate is not None:
            return OptimizerStep(rate, momentum, number)
        factor = rate_factor(optimizer.name, plan.workers, self._minibatches / RATE_RAMP_STEPS)
        rate *= factor
        self._full_rate = min(rate, max(self._max_rate, rate / MAX_BACKOFF))
        warmup = max((phase or optimizer).warmup, 1)
        rate = self._full_rate * min(self._minibatches / warmup, 1.0)
        return OptimizerStep(rate, momentum, number, decay_rate=rate / factor)

    def back_off(self) -> None:
        """Limit the rate to half of the last step's, for the rest of this phase.

        A share has noisier gradients than the whole batch, so a rate that is just stable in BSP can
        make a worker diverge again and again. The limit has no effect once the schedule is below it.
        """
        self._max_rate = self._full_rate / 2

    def restart(self) -> None:
        """Let the next step start the optimizer and its warm-up afresh."""
        self._taken = 0
        self._minibatches = 0.0

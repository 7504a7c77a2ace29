"""Chooses the hyperparameters of a worker's local steps, and when its optimizer is reset. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base import Span
from paramserver.client import DriftControl
from paramserver.config import MOMENTUM_OPTIMIZERS, OptimizerPhase, TableRunSpec
from paramserver.scheduler.messages import DeltaPlan
from paramserver.training import LocalSteps, OptimizerStep


class LocalSchedule:
    """Plans the local optimizer steps of one incarnation of a worker.

    An example is trained at the rate that BSP would use for it, times the factor of `control`. A lone
    worker thus takes the same steps as BSP. The optimizer's state starts afresh when the worker joins,
    in each phase of pretraining, and after ``reset_every`` of the worker's own steps.

    The warm-up counts from the worker's own start, because a late worker's optimizer needs it too. It
    does not apply to a rate that an operator has set.

    Attributes:
        control: Keeps the worker near the others.
    """

    def __init__(self, spec: TableRunSpec) -> None:
        self._spec = spec
        self._normalizes = spec.optimizer.name not in ("sgd", *MOMENTUM_OPTIMIZERS)
        self._phase: OptimizerPhase | None = None
        self._taken = 0  # steps in this phase
        self.control = DriftControl()

    def next_steps(self, plan: DeltaPlan, epoch: int, batches: Sequence[Span]) -> LocalSteps:
        """Return the steps on some ``batches`` of an epoch. If they are not taken, call `restart`."""
        self.control.set_workers(plan.workers, normalizes=self._normalizes)
        self.control.count_steps(len(batches))
        steps = [self._next_step(plan, epoch, batch) for batch in batches]
        return LocalSteps(epoch, batches, steps)

    def _next_step(self, plan: DeltaPlan, epoch: int, batch: Span) -> OptimizerStep:
        spec = self._spec
        optimizer = spec.optimizer
        control = self.control
        minibatch = spec.minibatch_at(epoch, batch.start, plan.batch_size)
        update = max(minibatch + plan.schedule_offset, 0)
        phase = optimizer.phase_at(update)
        if phase is not self._phase:
            self._phase = phase
            self.restart()
        number = 1 + (self._taken % optimizer.reset_every if optimizer.reset_every else self._taken)
        self._taken += 1
        rate, momentum, _ = optimizer.hyperparameters_at(update, plan.learning_rate, warms_up=False)
        if plan.learning_rate is None:
            rate *= min(self._taken / max((phase or optimizer).warmup, 1), 1.0)
        reach = control.reach(rate, momentum if optimizer.name in MOMENTUM_OPTIMIZERS else 0.0)
        clip = None if self._normalizes else control.clip(reach)
        rate *= control.factor
        return OptimizerStep(rate, momentum, number, rate / control.ceiling, clip)

    def restart(self) -> None:
        """Let the next step start the optimizer and its warm-up afresh."""
        self._taken = 0

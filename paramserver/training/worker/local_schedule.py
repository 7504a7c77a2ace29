"""Chooses the hyperparameters of a worker's local steps, and when its optimizer is reset. No I/O."""

from __future__ import annotations

from statistics import fmean
from typing import NamedTuple

from paramserver.config import MOMENTUM_OPTIMIZERS, OptimizerPhase, TableRunSpec
from paramserver.shard import RATE_RAMP_STEPS, rate_factor, warmup_steps
from paramserver.training.task import OptimizerStep


class Sharing(NamedTuple):
    """How a worker that pushes deltas shares a run with the others.

    Attributes:
        pace: The pushes between its last two pulls.
        workers: The number of workers.
        minibatches: How many they train together in the current phase.
    """

    pace: int
    workers: int
    minibatches: int


class LocalSchedule:
    """Plans the local optimizer steps of one incarnation of a worker.

    In BSP, the result must not depend on which worker computes a microbatch. The optimizer therefore
    starts from zero state after each push, and the schedule counts pushes.

    In SSP and ASP, a worker keeps its optimizer's state from one push to the next, and the schedule
    counts minibatches. A lone worker thus takes the same steps as a BSP run that pushes gradients. The
    state starts afresh when the worker joins, in each phase of pretraining, and after ``reset_every``
    of the worker's own steps.

    A worker that pushes deltas counts the warm-up in its own steps too, and raises Adam's rate with
    its pace; see `paramserver.shard.dense.deltas`. Neither applies to a rate that an operator has set.

    Attributes:
        sharing: How the worker shares the run with others; None unless it pushes asynchronous deltas.
        last_rate: The learning rate of the last step that was planned.
        effective_rate: That rate times the mean `_momentum_gain` of the steps that were planned last.
    """

    def __init__(self, spec: TableRunSpec) -> None:
        self._optimizer = spec.optimizer
        self._keeps_state = spec.local_optimizer is not None and spec.table.consistency != "bsp"
        self._phase: OptimizerPhase | None = None
        self._taken = 0  # steps in this phase
        self.sharing: Sharing | None = None
        self.last_rate: float | None = None
        self.effective_rate: float | None = None

    def plan(self, update: int, count: int, fixed_rate: float | None) -> list[OptimizerStep]:
        """Return the next ``count`` steps. Call `record` once they have been taken.

        Args:
            update: The position of the first step in the run's schedule.
            count: The number of steps.
            fixed_rate: If given, it replaces the scheduled learning rate.
        """
        optimizer = self._optimizer
        if not self._keeps_state:
            rate, momentum, _ = optimizer.hyperparameters_at(update, fixed_rate)
            return [OptimizerStep(rate, momentum, number) for number in range(1, count + 1)]
        phase = optimizer.phase_at(update)
        if phase is not self._phase:
            self._phase = phase
            self.restart()
        steps = []
        for offset in range(count):
            taken = self._taken + offset
            rate, momentum, _ = optimizer.hyperparameters_at(update + offset, fixed_rate)
            if self.sharing is not None and fixed_rate is None:
                rate = self._shared_rate(self.sharing, update + offset, taken + 1)
            since_reset = taken if optimizer.reset_every is None else taken % optimizer.reset_every
            steps.append(OptimizerStep(rate, momentum, 1 + since_reset))
        if steps:
            has_momentum = optimizer.name in MOMENTUM_OPTIMIZERS
            gain = fmean(map(_momentum_gain, steps)) if has_momentum else 1.0
            self.last_rate = steps[-1].rate
            self.effective_rate = self.last_rate * gain
        return steps

    def _shared_rate(self, sharing: Sharing, update: int, own_step: int) -> float:
        """Return the rate at the position ``update``, for the worker's ``own_step``, from 1."""
        optimizer = self._optimizer
        pace, workers, minibatches = sharing
        warmup = (self._phase or optimizer).warmup
        rate, *_ = optimizer.hyperparameters_at(update, warms_up=False)
        if warmup:
            rate *= min(own_step / warmup_steps(warmup, minibatches, workers), 1.0)
        ramp = own_step / warmup_steps(RATE_RAMP_STEPS, minibatches, workers)
        return rate * rate_factor(optimizer.name, pace, ramp)

    def restart(self) -> None:
        """Let the next step start the optimizer and its warm-up afresh."""
        self._taken = 0

    def record(self, count: int) -> None:
        """Record that ``count`` steps were taken. A call that failed may not have zeroed the state."""
        self._taken += count


def _momentum_gain(step: OptimizerStep) -> float:
    """Return the factor by which momentum lengthens a step, if the gradient is constant.

    With a momentum of 0.9, it grows from 1 to 10. A fresh optimizer's short delta would otherwise make
    the next worker's healthy one look like an outlier.
    """
    momentum = step.momentum or 0.0
    return (1 - momentum**step.number) / (1 - momentum)

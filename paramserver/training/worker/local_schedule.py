"""Chooses the hyperparameters of a worker's local steps, and when its optimizer is reset. No I/O."""

from __future__ import annotations

from paramserver.config import OptimizerPhase, TableRunSpec
from paramserver.training.task import OptimizerStep


class LocalSchedule:
    """Plans the local optimizer steps of one incarnation of a worker.

    In BSP, the result must not depend on which worker computes a microbatch. The optimizer therefore
    starts from zero state after each push, and the schedule counts pushes.

    In SSP and ASP, a worker keeps its optimizer's state from one push to the next, and the schedule
    counts minibatches. A lone worker thus takes the same steps as a BSP run that pushes gradients. The
    state starts afresh when the worker joins, in each phase of pretraining, and after ``reset_every``
    of the worker's own steps.

    A worker that pushes deltas counts the warm-up in its own steps too. The deltas of N workers are
    averaged, so after 50 minibatches on each of them the model has advanced by only 50 steps. Counting
    all their minibatches would end the warm-up N times too early.
    """

    def __init__(self, spec: TableRunSpec) -> None:
        self._optimizer = spec.optimizer
        self._keeps_state = spec.local_optimizer is not None and spec.table.consistency != "bsp"
        self._warms_up_alone = spec.has_async_deltas
        self._phase: OptimizerPhase | None = None
        self._taken = 0  # steps in this phase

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
            warmed = taken if self._warms_up_alone else None
            rate, momentum, _ = optimizer.hyperparameters_at(update + offset, fixed_rate, warmed)
            since_reset = taken if optimizer.reset_every is None else taken % optimizer.reset_every
            steps.append(OptimizerStep(rate, momentum, 1 + since_reset))
        return steps

    def restart(self) -> None:
        """Let the next step start the optimizer and its warm-up afresh."""
        self._taken = 0

    def record(self, count: int) -> None:
        """Record that ``count`` steps were taken. A call that failed may not have zeroed the state."""
        self._taken += count

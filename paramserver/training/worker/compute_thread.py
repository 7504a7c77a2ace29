"""Calls a run's `Compute` on the compute thread, so that it never blocks the event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from typing import TypeVar

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.errors import UserError
from paramserver.spec.run import RunSpec
from paramserver.training.task import FULL_BATCH, Compute, MicrobatchInfo, StepResult
from paramserver.training.worker.reporter import Reporter
from paramserver.training.worker.results import checked, is_plain

log = logging.getLogger(__name__)

T = TypeVar("T")


class ComputeThread:
    """The numerical work of one worker, in every consistency model.

    Args:
        spec: The run.
        compute: Does the numerical work.
        executor: The single thread on which ``compute`` is called.
        reporter: Receives the error if a result is not finite.
    """

    def __init__(
        self, spec: RunSpec, compute: Compute, executor: Executor, reporter: Reporter
    ) -> None:
        self._spec = spec
        self.compute = compute
        self._executor = executor
        self._reporter = reporter

    async def run(self, function: Callable[..., T], *arguments: object) -> T:
        """Run blocking numerical work on the compute thread."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, function, *arguments)

    async def train(
        self,
        weights: Floats | None,
        epoch: int,
        span: Span,
        batches: Sequence[Span],
        update: int,
        out: Floats,
        fixed_rate: float | None,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Compute the push for a span of the epoch: its gradient, or the result of local steps.

        Args:
            weights: float32 [size], or None if they are unchanged since the previous call.
            epoch: Index of the epoch, from 0.
            span: Positions in the epoch's order.
            batches: The minibatches of the local steps.
            update: Optimizer updates in ``weights``, which select the scheduled learning rate.
            out: Receives the push, float32 [size].
            fixed_rate: If given, the local steps use it instead of the scheduled learning rate.
            info: The microbatch's position within its BSP step.

        Raises:
            UserError: The result's weight, unused ranges or groups are invalid in this run.
        """
        optimizer = self._spec.local_optimizer
        if optimizer is None:
            where = epoch, span.start, span.stop, out, info
            result = await self.run(self.compute.gradient, weights, *where)
        else:
            rate, momentum, _ = optimizer.hyperparameters_at(update, fixed_rate)
            result = await self.run(
                self.compute.train_locally, weights, epoch, batches, rate, out, momentum
            )
        return result if info.discarded else self.checked(result, info)

    def checked(self, result: StepResult, info: MicrobatchInfo = FULL_BATCH) -> StepResult:
        """Validate a training result; see `paramserver.training.worker.results.checked`."""
        spec = self._spec
        if is_plain(result) or not result.finite:
            return result
        if spec.table.consistency != "bsp" or spec.mode != "gradient" or spec.uses_solver:
            raise UserError(
                "weights, unused ranges and parameter groups require BSP with an optimizer on the "
                "shards"
            )
        return checked(result, spec, f"microbatch {info.microbatch} of step {info.step}")

    def check_finite(self, result: StepResult, what: str) -> bool:
        """Return True if a result is finite; otherwise put the error into the next report."""
        if result.finite:
            return True
        made = "gradient of" if self._spec.local_optimizer is None else "local training on"
        self._reporter.pending.non_finite_error = (
            f"its {made} {what} contained NaN or infinity on {self._reporter.device}"
        )
        log.error("%s", self._reporter.pending.non_finite_error)
        return False

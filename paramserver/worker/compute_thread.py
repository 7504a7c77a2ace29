"""Calls a run's `Compute` on the compute thread, so that it never blocks the event loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from dataclasses import replace
from functools import partial, reduce
from operator import add
from typing import Literal, NamedTuple, cast

import numpy as np

from paramserver.base import Floats, Span, aligned
from paramserver.client import TableClient
from paramserver.config import MAX_WEIGHT, Rows, TableRunSpec
from paramserver.errors import UserError
from paramserver.scheduler import Split, evaluation_ranges
from paramserver.training import (
    FULL_BATCH,
    CheckedCompute,
    Compute,
    DeviceCompute,
    LocalCompute,
    LocalSteps,
    MicrobatchInfo,
    OptimizerStep,
    OverlapCompute,
    RowCall,
    RowFetcher,
    SparseCompute,
    StepResult,
    SummingCompute,
)
from paramserver.worker.fresh_steps import fresh_steps
from paramserver.worker.reporter import Reporter
from paramserver_kernels.codec import REFERENCE
from paramserver_kernels.engine.magnitude import euclidean_norm

MAX_INLINE_SIZE = 1 << 19
"""Largest table, in elements, whose gradients are added or measured on the event loop (0.2 ms)."""


class Measured(NamedTuple):
    """The ``result`` and sparse ``rows`` of a gradient, and the ``norm`` of its dense part per example.

    The norm is NaN if the result is not finite.
    """

    result: StepResult
    rows: Rows
    norm: float


class SparseExamples(NamedTuple):
    """Identifies the examples of one call of a `SparseCompute`, and the rows to read for them.

    Attributes:
        split: The split that the examples belong to.
        epoch: Index of the epoch, from 0.
        span: Positions in the epoch's order, or in the split.
        step: The BSP step at which to read the rows; None for the newest rows.
        info: The microbatch's position within its BSP step.
    """

    split: Split | Literal["train"]
    epoch: int
    span: Span
    step: int | None
    info: MicrobatchInfo = FULL_BATCH


def with_valid_weight(result: StepResult, what: str) -> StepResult:
    """Return ``result`` with its weight, if it has one, as a Python float.

    Raises:
        UserError: The weight is not a number in range. The message calls the result ``what``.
    """
    if result.weight is None:
        return result
    try:
        weight = float(result.weight)
    except TypeError, ValueError, OverflowError:
        weight = math.nan
    if not 0 <= weight <= MAX_WEIGHT:
        raise UserError(
            f"{what}: weight is {result.weight!r:.40}, but must be a number from 0 to {MAX_WEIGHT:g}"
        )
    return replace(result, weight=weight)


def _measured(result: StepResult, update: Floats) -> StepResult:
    """Return a copy of ``result`` whose ``norm`` and ``finite`` describe the array ``update``."""
    norm = euclidean_norm(update)
    return replace(result, finite=not math.isnan(norm), norm=norm)


class ComputeThread:
    """Runs a worker's numerical work on its compute thread, and validates the results.

    Args:
        spec: The run.
        compute: Does the numerical work.
        executor: The single thread on which ``compute`` is called.
        reporter: Receives the error if a result is not finite.
        table: The client through which ``compute`` reads rows.
    """

    def __init__(
        self,
        spec: TableRunSpec,
        compute: Compute,
        executor: Executor,
        reporter: Reporter,
        table: TableClient,
    ) -> None:
        self._spec = spec
        self.compute = compute
        self._local = compute if isinstance(compute, LocalCompute) else None
        self.codec_runner = (
            compute.codec_runner() if isinstance(compute, DeviceCompute) else REFERENCE
        )
        """Compresses on the worker's device if that is possible, and otherwise with NumPy."""
        self._executor = executor
        self._reporter = reporter
        self._rows = RowFetcher(spec.table, table) if spec.table.rows else None
        self._checks_finite = isinstance(compute, CheckedCompute) and compute.checks_finite
        self.overlaps = (
            isinstance(compute, OverlapCompute)
            and compute.overlaps_transfers
            and spec.mode == "gradient"
            and spec.table.compression is None  # a codec needs the whole gradient
        )
        """True if microbatches may be given `MicrobatchInfo.transfers`."""
        self.max_subtree = 1
        """The most microbatches in a `MicrobatchInfo.subtree`."""
        # A solver goes on after a microbatch that is not finite, so it needs each one by itself.
        if isinstance(compute, SummingCompute) and spec.mode == "gradient" and not spec.uses_solver:
            self.max_subtree = compute.max_subtree
        self._has_reader = False
        self._ahead: tuple[SparseExamples, asyncio.Future[RowCall]] | None = None

    def run[T](self, function: Callable[..., T], *arguments: object) -> Awaitable[T]:
        """Run blocking numerical work on the compute thread."""
        return asyncio.get_running_loop().run_in_executor(self._executor, function, *arguments)

    async def pull_rows(self, examples: SparseExamples) -> RowCall | None:
        """Pull the rows that examples are known to need, for `train` or `evaluate`.

        Returns:
            None if the run has no sparse tables.

        Raises:
            StepPassed, ParamserverError: See `RowFetcher.prefetch`.
        """
        if self._rows is None:
            return None
        if self._ahead is not None and self._ahead[0] == examples:
            _, planning = self._ahead
            self._ahead = None
            call = await planning
        else:
            self.drop_ahead()
            call = await self.run(self._plan, examples)
        await self._rows.prefetch(call)
        return call

    def plan_ahead(self, examples: SparseExamples) -> None:
        """Start to read the row ids of the examples that will probably be passed to `pull_rows` next.

        The rows themselves are not pulled before that call, so a wrong guess does not affect any
        result.
        """
        self.drop_ahead()
        loop = asyncio.get_running_loop()
        self._ahead = examples, loop.run_in_executor(self._executor, self._plan, examples)

    def drop_ahead(self) -> None:
        """Cancel the reading of row ids that `plan_ahead` started, and ignore any error from it."""
        if self._ahead is not None:
            _, planning = self._ahead
            self._ahead = None
            if not planning.cancel() and not planning.cancelled():
                planning.exception()

    def _plan(self, examples: SparseExamples) -> RowCall:
        """Ask the `Compute` for the row ids of some examples, and sort them, on the compute thread."""
        assert self._rows is not None
        split, epoch, span, step, info = examples
        call = RowCall(step, training=split == "train")
        compute = cast(SparseCompute, self.compute)
        if not self._has_reader:
            compute.use_rows(self._rows)
            self._has_reader = True
        self._rows.plan(call, compute.row_ids(split, epoch, span.start, span.stop, info))
        return call

    async def _run_with_rows[T](self, call: RowCall, function: Callable[[], T]) -> T:
        """Run ``function`` on the compute thread, where it may read rows; see `RowFetcher.serve`."""
        assert self._rows is not None
        return await self._rows.serve(call, function, self._executor)

    async def evaluate(
        self, weights: Floats | None, span: Span, split: Split, call: RowCall | None
    ) -> StepResult:
        """Return the metrics of some examples.

        ``call`` is what `pull_rows` returned for them. This method raises the same errors as
        `pull_rows`, and `UserError` if a result's weight is invalid.
        """
        evaluate = partial(self._evaluate, weights, span, split)
        return await (self.run(evaluate) if call is None else self._run_with_rows(call, evaluate))

    def _evaluate(self, weights: Floats | None, span: Span, split: Split) -> StepResult:
        """Evaluate each range in ``span``, and add up the results in the order of the scheduler."""
        results = []
        for part in evaluation_ranges(span):
            result = self.compute.evaluate(weights, part.start, part.stop, split)
            result = with_valid_weight(result, f"{split} examples {part.start} to {part.stop}")
            # A task may return float32 sums, which the scheduler would add as float64.
            results.append(replace(result, sums={k: float(v) for k, v in result.sums.items()}))
            weights = None
        return reduce(add, results)

    def _sparse_gradient(self, gradient: Callable[[], StepResult]) -> tuple[StepResult, Rows]:
        assert self._rows is not None
        result = gradient()
        rows = self._rows.gradients(result.rows) if result.finite else None
        return replace(result, finite=rows is not None, rows={}), rows or ()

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
        call: RowCall | None = None,
    ) -> tuple[StepResult, Rows]:
        """Compute the push for a span of the epoch: its gradient or, in BSP, its negated delta.

        Args:
            weights: float32 [size], or, for a gradient, None if they are unchanged since the previous
                call.
            epoch: Index of the epoch, from 0.
            span: Positions in the epoch's order.
            batches: The minibatches of the local steps.
            update: The position of the local steps in the run's schedule.
            out: Receives the push, float32 [size].
            fixed_rate: If given, the local steps use it instead of the scheduled learning rate.
            info: The microbatch's position within its BSP step.
            call: What `pull_rows` returned for the same examples.

        Returns:
            The metrics, and the gradient of each sparse table.

        Raises:
            UserError: The result's weight or rows are invalid in this run.
            StepPassed, ParamserverError: A read of rows failed.
        """
        if self._spec.mode != "gradient":
            assert weights is not None
            # A BSP step must not depend on its workers, so each push starts with a fresh optimizer.
            batches = [batch for batch in batches if len(batch)]
            plan = fresh_steps(self._spec, update, fixed_rate, len(batches))
            result = await self.run(self.bsp_delta, weights, LocalSteps(epoch, batches, plan), out)
            return self._checked(result), ()
        rows: Rows = ()
        gradient = partial(self.compute.gradient, weights, epoch, span.start, span.stop, out, info)
        if call is not None:
            result, rows = await self._run_with_rows(call, partial(self._sparse_gradient, gradient))
        else:
            result = await self.run(gradient)
        return result if info.discarded else self._checked(result, info), rows

    def gradient(
        self, weights: Floats | None, epoch: int, span: Span, out: Floats, info: MicrobatchInfo
    ) -> StepResult:
        """Compute a dense gradient into ``out``, and check it for NaN and infinity.

        This is the blocking form of `train`, for a caller that is already on the compute thread.
        """
        result = self.compute.gradient(weights, epoch, span.start, span.stop, out, info)
        result = self._checked(result, info)
        return result if self._checks_finite or not result.finite else _measured(result, out)

    @property
    def local(self) -> LocalCompute:
        """The `Compute`, as one that takes local steps; raises `UserError` if it cannot."""
        if self._local is None:
            raise UserError(f"this task cannot take the local steps of the mode {self._spec.mode}")
        return self._local

    async def train_locally(self, steps: LocalSteps) -> tuple[StepResult, Floats | None]:
        """Take local steps on the worker's own weights, and validate their result.

        If `LocalSteps.max_norm` has ended them, a copy of the weights is returned too. It is made in
        the same call, because an exchange may change the weights before the next one.
        """

        def train() -> tuple[StepResult, Floats | None]:
            result = self._checked(self.local.train_locally(steps))
            has_stopped = result.step_norms and result.examples < sum(map(len, steps.batches))
            return result, self._own_weights() if has_stopped else None

        return await self.run(train)

    def _own_weights(self) -> Floats:
        weights = aligned(self._spec.table.size)
        self.local.read_weights(0, weights)
        return weights

    def probe(self, weights: Floats, epoch: int, batch: Span) -> Measured:
        """Measure the gradient of a local step from ``weights``, without taking it. This blocks."""
        own = self._own_weights()
        self.local.write_weights(0, weights)
        # Every norm is over this limit, and only the first step would reset the optimizer.
        step = LocalSteps(epoch, [batch], [OptimizerStep(0.0, None, number=2)], max_norm=-1.0)
        result = self.local.train_locally(step)
        self.local.write_weights(0, own)
        return Measured(result, (), result.step_norms[0])

    def bsp_delta(self, weights: Floats, steps: LocalSteps, out: Floats) -> StepResult:
        """Take local steps from ``weights``, and write their negated delta, times their examples.

        The shards subtract the sum of a step's pushes, divided by its examples.
        """
        if not steps.batches:
            out[:] = 0
            return StepResult(0, {"loss": 0.0})
        self.local.write_weights(0, weights)
        result = self.local.train_locally(steps)
        self.local.read_weights(0, out)
        with np.errstate(all="ignore"):
            np.subtract(weights, out, out=out)
            out *= np.float32(result.examples)
        return _measured(result, out) if result.finite else result

    def _checked(self, result: StepResult, info: MicrobatchInfo = FULL_BATCH) -> StepResult:
        """Validate the loss weight of a training result, if it has one, and return the result.

        The method raises `UserError` if the weight is invalid, or if the run does not support weights.
        """
        spec = self._spec
        if result.weight is None or not result.finite:
            return result
        if spec.table.consistency != "bsp" or spec.mode != "gradient" or spec.uses_solver:
            raise UserError("a result's weight requires BSP with an optimizer on the shards")
        return with_valid_weight(result, f"microbatch {info.microbatch} of step {info.step}")

    async def measure(
        self, result: StepResult, rows: Rows, update: Floats, examples: int
    ) -> Measured:
        """Measure an ``update``, float32 [size], that is summed over some ``examples``.

        The result is marked as not finite if the update has NaN or infinity. Each shard sees only its
        part of an update. If the shards had to check it, those with a finite part would apply it.
        """
        norm = result.device_norm if result.norm is None else result.norm
        if result.finite and (norm is None or not self._checks_finite):
            is_small = update.size <= MAX_INLINE_SIZE
            result = (
                _measured(result, update) if is_small else await self.run(_measured, result, update)
            )
            norm = result.norm
        if norm is None or not result.finite:
            return Measured(result, rows, math.nan)
        # Adam hides the size of a gradient, so local steps are judged by their gradients.
        return Measured(result, rows, max(result.step_norms, default=norm / max(examples, 1)))

    def check_finite(self, result: StepResult, what: str) -> bool:
        """Return True if a result is finite; otherwise put the error into the next report."""
        if result.finite:
            return True
        made = "gradient of" if self._spec.mode == "gradient" else "local training on"
        self._reporter.record_non_finite(f"{made} {what}")
        return False

"""The training loop of one worker in one run: request work, pull, compute, push, report."""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Executor
from typing import cast

from paramserver.base.spans import Span
from paramserver.base.timing import LEAVE_TIMEOUT
from paramserver.base.waiting import Backoff, precise_clock, root_cause
from paramserver.config.spec.run import RunSpec
from paramserver.errors import Evicted, NonFinite, ParamserverError, ShardFull, TryAgain
from paramserver.scheduler.messages import (
    Calibrate,
    Evaluate,
    Finished,
    InitWeights,
    RangeEvaluated,
    StepPlan,
    TrainRange,
)
from paramserver.scheduler.work.evaluation import Split
from paramserver.training.blobs.client import BlobClient
from paramserver.training.task import Compute, DeviceCompute
from paramserver.training.worker.bsp import BspTrainer
from paramserver.training.worker.compute_thread import ComputeThread
from paramserver.training.worker.diloco import DilocoTrainer
from paramserver.training.worker.prefetch import WeightPrefetcher
from paramserver.training.worker.ranges import RangeTrainer
from paramserver.training.worker.reporter import MAX_ERROR_CHARS, TRANSIENT_ERRORS, Reporter
from paramserver.training.worker.results import checked
from paramserver.training.worker.rows import StepPassed
from paramserver.training.worker.stopwatch import Stopwatch
from paramserver.training.worker.table import WorkerTable
from paramserver_kernels.codec import REFERENCE

log = logging.getLogger(__name__)


class RunWorker:
    """One incarnation of a worker in one run.

    Args:
        spec: The run.
        reporter: This incarnation's client of the scheduler.
        table: This incarnation's client of the run's weights.
        compute: Does the numerical work.
        executor: The single thread on which ``compute`` is called.
        blobs: Downloads the data that ``compute`` may be waiting for.
    """

    def __init__(
        self,
        spec: RunSpec,
        reporter: Reporter,
        table: WorkerTable,
        compute: Compute,
        executor: Executor,
        blobs: BlobClient,
    ) -> None:
        self._blobs = blobs
        self._spec = spec
        self._table = table
        self._compute = compute
        self._thread = ComputeThread(spec, compute, executor, reporter, table)
        self._reporter = reporter
        wait_for_permit = self._wait_for_permit if spec.table.consistency == "ssp" else None
        self._stopwatch = Stopwatch(
            precise_clock(), lambda **spent: reporter.pending.record_time(**spent)
        )
        self._prefetcher = WeightPrefetcher(
            table, spec.table, spec.timeout, wait_for_permit, self._stopwatch
        )
        self._ranges = RangeTrainer(
            spec, reporter, table, self._prefetcher, self._thread, self._stopwatch
        )
        self._bsp = BspTrainer(spec, reporter, table, self._prefetcher, self._thread)
        self._diloco = None
        if spec.diloco is not None:
            self._diloco = DilocoTrainer(spec, reporter, table, self._thread, self._stopwatch)
        runner = compute.codec_runner() if isinstance(compute, DeviceCompute) else REFERENCE
        table.use_compression(runner)
        self._group: asyncio.TaskGroup | None = None
        self._leaving = False
        self._eval_pass = 0

    def __repr__(self) -> str:
        return f"<RunWorker on {self._spec.name}: {self._reporter!r}, {self._prefetcher!r}>"

    @property
    def scheduler_unreachable(self) -> bool:
        """True if neither reports nor heartbeats have been acknowledged for several seconds."""
        return self._reporter.seconds_since_reply > max(
            LEAVE_TIMEOUT, 2 * self._spec.heartbeat_interval
        )

    def leave(self) -> None:
        """Ask the loop to finish the current step, report it, and leave the run."""
        self._leaving = True
        self._ranges.leave()
        self._bsp.leave()
        if self._diloco is not None:
            self._diloco.leave()

    async def run(self) -> Finished:
        """Work until the run finishes or this worker has left it.

        After a transient error the worker requests work again, because the cluster map may have
        changed.
        If the run has ended or moved to a new attempt, `WorkerRole` sees that in the map and cancels
        this call.

        Returns:
            The run's final status, or status "left".

        Raises:
            Evicted: The scheduler evicted this incarnation; `Banned` if it was at fault.
            TryAgain: The scheduler was unreachable for ``recovery_timeout`` seconds.
            ParamserverError: A request failed permanently; the scheduler has been told.
        """
        backoff, last_error = Backoff(), ""
        while True:
            try:
                return await self._work()
            except NonFinite as error:  # the sum of a step's microbatches overflowed
                self._reporter.pending.non_finite_error = str(error)
            except ShardFull as error:  # not this worker's fault, and no other could do better
                self._reporter.pending.full_shard = error.text[:MAX_ERROR_CHARS]
            except TRANSIENT_ERRORS as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.debug("requesting work again after: %s", last_error)
                self._bsp.error = last_error[:MAX_ERROR_CHARS]
                self._reporter.pending.transient_error = self._bsp.error
                if self._reporter.seconds_since_reply > self._spec.recovery_timeout:
                    raise TryAgain(
                        f"run {self._spec.name} was unreachable for "
                        f"{self._spec.recovery_timeout:g} s: {error}"
                    ) from error
                await asyncio.sleep(delay := backoff.next())
                if self._reporter.seconds_since_reply < 2 * delay:
                    backoff.reset()
                self._prefetcher.invalidate()
            except Evicted as error:
                # The error may come from a shard; only the scheduler knows the reason.
                raise await self._send_final_report() or error from None
            except ParamserverError as error:
                self._reporter.pending.fatal_error = str(error)[:MAX_ERROR_CHARS]
                await self._send_final_report()
                raise

    async def _send_final_report(self) -> Evicted | None:
        """Send a last report, best effort; return the eviction error if the scheduler replies
        with one.
        """
        try:
            await self._reporter.report(wants_work=False)
        except Evicted as error:
            return error
        except ParamserverError as error:
            log.info("the final report failed: %s", error)
        return None

    async def _work(self) -> Finished:
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                sending = self._reporter.send_heartbeats(
                    lambda: self._table.router.transferred + self._blobs.transferred
                )
                heartbeats = group.create_task(sending)
                try:
                    return await self._loop()
                finally:
                    heartbeats.cancel()
                    self._prefetcher.stop()
        except BaseExceptionGroup as errors:
            raise root_cause(errors) from errors
        finally:
            self._group = None

    async def _loop(self) -> Finished:
        while True:
            if self._leaving:
                await self._reporter.leave()
                return Finished("left", None)
            self._stopwatch.lap()
            work = await self._reporter.report(wants_work=True)
            if isinstance(work, Finished):
                return work
            if isinstance(work, InitWeights):
                weights = await self._thread.run(self._compute.initial_weights, work.seed)
                await self._table.initialize(weights)
                del weights  # or this copy of the model stays in memory for the whole run
                self._reporter.pending.initialized = True
            elif isinstance(work, StepPlan):
                assert self._group is not None
                self._stopwatch.stop()  # BSP steps record their own time, but not the gaps
                try:
                    await self._bsp.train(work, self._group)
                finally:
                    self._stopwatch.start()
            elif isinstance(work, Calibrate):
                self._stopwatch.start()
                await self._bsp.calibrate(work)
            elif isinstance(work, TrainRange) and self._diloco is not None:
                await self._diloco.train(work)
            elif isinstance(work, TrainRange):
                assert self._group is not None
                await self._ranges.train(work, self._group)
            elif isinstance(work, Evaluate):
                self._stopwatch.stop()
                await self._evaluate(work)

    async def _wait_for_permit(self, iteration: int) -> None:
        """Wait until the SSP staleness bound allows a pull, and until the cluster map is new enough."""
        await self._table.router.wait_for_chain_version(
            await self._reporter.wait_for_pull_permit(iteration)
        )

    async def _evaluate(self, work: Evaluate) -> None:
        """Evaluate a range: in BSP with the weights of the given step, otherwise with the latest."""
        if work.step is not None:
            if not await self._prefetcher.pull_committed(work.step):
                return
        elif self._eval_pass != work.pass_id:
            await self._prefetcher.pull_latest()
        self._eval_pass = work.pass_id
        span, split = Span(work.start, work.stop), cast(Split, work.split)
        try:
            rows = await self._thread.pull_rows(split, 0, span, work.step)
            result = await self._thread.evaluate(self._prefetcher.weights(), span, split, rows)
        except StepPassed:
            return
        result = checked(result, self._spec, f"{work.split} examples {work.start} to {work.stop}")
        self._reporter.pending.evaluated.append(
            RangeEvaluated(work.assignment, result.examples, dict(result.sums), result.weight)
        )
        self._reporter.pending.measured = result.measured

"""The training loop of one worker in one run: request work, pull, compute, push, report."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from typing import cast

from paramserver.base import (
    LEAVE_TIMEOUT,
    Backoff,
    RootCauseTaskGroup,
    SerialExecutor,
    Span,
    precise_clock,
)
from paramserver.config import TableRunSpec
from paramserver.errors import (
    Evicted,
    FaultyDevice,
    NonFinite,
    ParamserverError,
    ShardFull,
    TryAgain,
)
from paramserver.scheduler import Split
from paramserver.scheduler.messages import (
    Calibrate,
    DeltaPlan,
    Evaluate,
    Finished,
    InitWeights,
    RangeEvaluated,
    StepPlan,
    TrainRange,
)
from paramserver.shard import Shard
from paramserver.training import BlobClient, Compute, StepPassed
from paramserver.worker.bsp.trainer import BspTrainer
from paramserver.worker.compute_thread import ComputeThread, SparseExamples
from paramserver.worker.deltas.trainer import DeltaTrainer
from paramserver.worker.prefetch import WeightPrefetcher
from paramserver.worker.reporter import MAX_ERROR_CHARS, TRANSIENT_ERRORS, Reporter
from paramserver.worker.stale_gradients import StaleGradientTrainer
from paramserver.worker.stopwatch import Stopwatch
from paramserver.worker.table import WorkerTable
from paramserver.worker.watch import DeviceWatch

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class RunWorker:
    """One incarnation of a worker in one run.

    Args:
        spec: The run.
        reporter: This incarnation's client of the scheduler.
        table: This incarnation's client of the run's weights.
        compute: Does the numerical work.
        executor: The single thread on which ``compute`` is called.
        blobs: Downloads the data that ``compute`` may be waiting for.
        shard: The shard of the worker's own peer, if it has one.
    """

    spec: TableRunSpec
    reporter: Reporter
    table: WorkerTable
    compute: Compute
    executor: SerialExecutor
    blobs: BlobClient
    shard: Shard | None

    def __post_init__(self) -> None:
        spec = self.spec
        reporter = self.reporter
        table = self.table
        compute = self.compute
        self._thread = ComputeThread(spec, compute, self.executor, reporter, table)
        wait_for_permit = self._wait_for_permit if spec.table.consistency == "ssp" else None
        self._stopwatch = Stopwatch(
            precise_clock(), lambda **spent: reporter.pending.record_time(**spent)
        )
        self._prefetcher = WeightPrefetcher(
            table, spec.table, spec.timeout, wait_for_permit, self._stopwatch
        )
        self._watch = DeviceWatch(spec, self._thread, reporter)
        shared = spec, reporter, table, self._prefetcher, self._thread, self._stopwatch, self._watch
        self._bsp = BspTrainer(*shared, self.shard)
        self._deltas = DeltaTrainer(*shared)
        self._gradients = StaleGradientTrainer(*shared)
        table.use_compression(self._thread.codec_runner)
        self._leaving = False
        self._eval_pass = 0

    @property
    def scheduler_unreachable(self) -> bool:
        """True if neither reports nor heartbeats have been acknowledged for several seconds."""
        return self.reporter.seconds_since_reply > max(
            LEAVE_TIMEOUT, 2 * self.spec.heartbeat_interval
        )

    def leave(self) -> None:
        """Ask the loop to finish the current step, report it, and leave the run."""
        self._leaving = True
        self._deltas.leave()
        self._gradients.leave()
        self._bsp.leave()

    async def run(self) -> Finished:
        """Work until the run finishes or this worker has left it.

        After a transient error the worker requests work again, because the cluster map may have
        changed. If the run has ended or moved to a new attempt, `WorkerRole` sees that in the map and
        cancels this call.

        Returns:
            The run's final status, or status "left".

        Raises:
            Evicted: The scheduler evicted this incarnation; `Banned` if it was at fault.
            TryAgain: The scheduler was unreachable for ``recovery_timeout`` seconds.
            ParamserverError: A request failed permanently; the scheduler has been told.
        """
        backoff = Backoff()
        last_error = ""
        while True:
            try:
                return await self._work()
            except NonFinite as error:  # the sum of a step's microbatches overflowed
                self.reporter.pending.non_finite_error = str(error)
            except FaultyDevice as error:
                self.reporter.pending.device_fault = str(error)
            except ShardFull as error:  # not this worker's fault, and no other could do better
                self.reporter.pending.full_shard = error.text[:MAX_ERROR_CHARS]
            except TRANSIENT_ERRORS as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.debug("requesting work again after: %s", last_error)
                self._bsp.error = last_error[:MAX_ERROR_CHARS]
                self.reporter.pending.transient_error = self._bsp.error
                if self.reporter.seconds_since_reply > self.spec.recovery_timeout:
                    raise TryAgain(
                        f"run {self.spec.name} was unreachable for "
                        f"{self.spec.recovery_timeout:g} s: {error}"
                    ) from error
                delay = backoff.next()
                await asyncio.sleep(delay)
                if self.reporter.seconds_since_reply < 2 * delay:
                    backoff.reset()
                self._prefetcher.invalidate()
            except Evicted as error:
                # The error may come from a shard; only the scheduler knows the reason.
                raise await self._send_final_report() or error from None
            except ParamserverError as error:
                self.reporter.pending.record_fatal_error(error)
                await self._send_final_report()
                raise

    async def _send_final_report(self) -> Evicted | None:
        """Try to send a last report, and return the error if the scheduler replies with an eviction."""
        try:
            await self.reporter.report(wants_work=False)
        except Evicted as error:
            return error
        except ParamserverError as error:
            log.info("the final report failed: %s", error)
        return None

    async def _work(self) -> Finished:
        async with RootCauseTaskGroup() as group:
            sending = self.reporter.send_heartbeats(
                lambda: self.table.router.transferred + self.blobs.transferred,
                self.executor.watchdog,
            )
            heartbeats = group.create_task(sending)
            try:
                await self._watch.start()
                return await self._loop(group)
            finally:
                heartbeats.cancel()
                self._prefetcher.stop()

    async def _loop(self, group: asyncio.TaskGroup) -> Finished:
        while True:
            if self._leaving:
                await self.reporter.leave()
                return Finished("left", None)
            self._stopwatch.lap()
            work = await self.reporter.report(wants_work=True)
            if isinstance(work, Finished):
                return work
            if isinstance(work, InitWeights):
                weights = await self._thread.run(self.compute.initial_weights, work.seed)
                await self.table.initialize(weights)
                del weights  # or this copy of the model stays in memory for the whole run
                self.reporter.pending.initialized = True
            elif isinstance(work, StepPlan):
                self._stopwatch.stop()  # BSP steps record their own time, but not the gaps
                try:
                    await self._bsp.train(work, group)
                finally:
                    self._stopwatch.start()
            elif isinstance(work, Calibrate):
                self._stopwatch.start()
                await self._bsp.calibrate(work)
            elif isinstance(work, DeltaPlan):
                await self._deltas.train(work)
            elif isinstance(work, TrainRange):
                await self._gradients.train(work, group)
            elif isinstance(work, Evaluate):
                self._stopwatch.stop()
                await self._evaluate(work)

    async def _wait_for_permit(self, iteration: int) -> None:
        """Wait until the SSP staleness bound allows a pull, and until the cluster map is new enough."""
        await self.table.router.wait_for_chain_version(
            await self.reporter.wait_for_pull_permit(iteration)
        )

    async def _evaluate(self, work: Evaluate) -> None:
        """Evaluate a range: in BSP with the weights of the given step, otherwise with the latest."""
        if work.step is not None:
            if not await self._prefetcher.pull_committed(work.step):
                return
        elif self._eval_pass != work.pass_id:
            # A deposed primary may lack the last pushes. No bound holds back a permit for step 0.
            await self._wait_for_permit(0)
            await self._prefetcher.pull_latest()
        self._eval_pass = work.pass_id
        span = Span(work.start, work.stop)
        split = cast(Split, work.split)
        try:
            rows = await self._thread.pull_rows(SparseExamples(split, 0, span, work.step))
            result = await self._thread.evaluate(self._prefetcher.weights(), span, split, rows)
        except StepPassed:
            return
        self.reporter.pending.evaluated.append(
            RangeEvaluated(work.assignment, result.examples, dict(result.sums), result.weight)
        )
        self.reporter.pending.measured = result.measured

"""The loop of an SSP or ASP worker: take local steps, and meanwhile exchange the model's fragments."""

from __future__ import annotations

import asyncio
from functools import partial

from paramserver.base import STRAGGLER_FACTOR, RootCauseTaskGroup, Span, precise_clock
from paramserver.client import DeltaExchange, Spacing
from paramserver.scheduler.messages import DeltaPlan
from paramserver.training import LocalSteps, StepResult
from paramserver.worker.compute_thread import Measured
from paramserver.worker.deltas.assignments import Assignments
from paramserver.worker.deltas.checks import DeltaChecks, SuspiciousDelta
from paramserver.worker.deltas.exchanges import Exchanges
from paramserver.worker.deltas.schedule import LocalSchedule
from paramserver.worker.trainer import Trainer


class DeltaTrainer(Trainer):
    """Trains on the tasks of one incarnation of a worker that pushes deltas.

    A task lasts until the scheduler has no more examples for the worker, usually at a validation or at
    the end of the run. It starts from the shards' weights, and ends with a push of the whole model.
    """

    def __post_init__(self) -> None:
        self._now = precise_clock()
        self._schedule = LocalSchedule(self.spec)
        steps = None if self.spec.auto_local_steps else self.spec.local_steps
        self._spacing = Spacing(self.spec.table, steps, uses_cpu=self.thread.codec_runner.uses_cpu)
        self._checks = DeltaChecks(self.reporter, self.watch)
        self._by_stage: dict[Span, DeltaExchange] = {}  # left by the last task, if it ended well
        self._is_leaving = False

    def leave(self) -> None:
        """Make `train` push what it has trained, and return."""
        self._is_leaving = True

    async def _loop(
        self, work: Assignments, exchanges: Exchanges, group: asyncio.TaskGroup
    ) -> None:
        """Take local steps while the fragments are exchanged in turn, until no examples are left."""
        spacing = self._spacing
        while not self._is_leaving and await work.has_more():
            await self._take_steps(work, spacing.next_call(work.plan.max_steps))
            if spacing.steps_left(work.plan.max_steps) <= 0:
                await exchanges.wait_until_ready()
            if spacing.is_due(work.plan.max_steps) and exchanges.is_ready():
                exchanges.start_next(group)
        await exchanges.finish()

    async def _take_steps(self, work: Assignments, count: int) -> None:
        """Take up to ``count`` local steps, each on the worker's share of a minibatch."""
        spacing = self._spacing
        share = self.spec.share_of(work.plan.batch_size, work.plan.workers, work.plan.rank)
        epoch, batches = work.next_batches(share, count)
        steps = self._schedule.next_steps(work.plan, epoch, batches)
        usual = STRAGGLER_FACTOR * (spacing.step_seconds or 0.0)
        self.reporter.compute_timeout = max(self.spec.timeout, usual)
        started = self._now()
        with self.stopwatch.measure("compute"):
            result = await self._train_watched(steps)
        spacing.record_steps(len(batches), self._now() - started)
        work.record(steps, result, spacing.step_seconds)

    async def _train_watched(self, steps: LocalSteps) -> StepResult:
        """Take local steps, and settle each suspicious gradient before the optimizer applies it."""
        epoch, batches, plan, _ = steps
        limit = self.watch.limit(epoch)
        total = StepResult(0, {})
        is_watched = True
        while True:
            max_norm = limit.value if is_watched else None
            steps = LocalSteps(epoch, batches, plan, max_norm)
            result, weights = await self.thread.train_locally(steps)
            total += result
            if weights is None:
                limit.record(max(result.step_norms, default=0.0), len(result.step_norms))
                return total
            taken = len(result.step_norms) - 1
            batches = batches[taken:]
            plan = plan[taken:]
            repeat = partial(self.thread.run, self.thread.probe, weights, epoch, batches[0])
            suspicious = Measured(result, (), result.step_norms[-1])
            settled = await self.watch.settle(epoch, suspicious, repeat)
            # No limit admits a gradient that is really not finite. `DeltaChecks` holds its delta back.
            is_watched = settled.norm <= limit.value

    async def train(self, plan: DeltaPlan) -> None:
        """Train a task. Its last results are added to the next report, which this does not send.

        Raises:
            FaultyDevice: The device has computed something wrong.
            ParamserverError: A pull, push or report failed. The unreported examples are trained again.
        """
        self.stopwatch.start()
        epoch = plan.ranges[0].epoch
        stage = self.spec.stage_epochs(epoch)
        # What the compression has left out must not reach a layer that a new stage has frozen.
        exchange = self._by_stage.get(stage) or DeltaExchange(self.table, self.thread.codec_runner)
        self._by_stage = {}
        self._spacing.restart(plan.rank / plan.workers, plan.max_steps)
        work = Assignments(self.reporter, plan, self.spec.table.slices)
        control = self._schedule.control
        exchanges = Exchanges(
            self, exchange, work, self._spacing, self._checks, control, self._timeout
        )
        try:
            await exchanges.pull_model()
            async with RootCauseTaskGroup() as group:
                reporting = group.create_task(work.keep_reporting(self.stopwatch.lap))
                await self._loop(work, exchanges, group)
                reporting.cancel()
            self._by_stage = {stage: exchange}
        except SuspiciousDelta as delta:
            await self._checks.hold(delta, epoch)
            self._schedule.restart()
        finally:  # also if a failed heartbeat cancels this call
            self.reporter.pending.repeated += work.unreported_examples

    def _timeout(self) -> float:
        """Return the seconds for which a request is retried. Giving up trains its examples twice."""
        return self.spec.timeout if self._is_leaving else self.spec.recovery_timeout

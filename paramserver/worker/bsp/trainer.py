"""A worker's loop for BSP: the pulls, pushes and reports around its `StepMachine`.

A step takes one request and one reply per shard. Reports to the scheduler are sent in the background,
so a step never waits for the scheduler. See `docs/concepts/scaling.md`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from dataclasses import dataclass

from paramserver.base import MIN_RETRY_DELAY, cancel_and_wait, precise_clock
from paramserver.client import Overlapped, PartialSum
from paramserver.config import ITEMSIZE, Window
from paramserver.errors import NonFinite, StepNotOpen
from paramserver.scheduler.messages import Calibrate, StepPlan, StepProgress
from paramserver.shard import Shard, SliceCodec
from paramserver.training import ChunkLimits, StepPassed, bytes_in_flight
from paramserver.worker.bsp.burst import Bursts
from paramserver.worker.bsp.gradients import (
    GradientNotFinite,
    StepAbandoned,
    StepGradients,
)
from paramserver.worker.bsp.machine import Share, StepEvent, StepMachine
from paramserver.worker.prefetch import NO_WEIGHTS
from paramserver.worker.speed import MAX_SAMPLES, SpeedMeter
from paramserver.worker.trainer import Trainer

log = logging.getLogger(__name__)


MAX_CALIBRATION_SECONDS = 1.5
"""A calibration repeats its microbatch only if it is expected to end within this many seconds."""
MAX_RECALIBRATION_SECONDS = 0.75
"""The time limit of a calibration once the worker has trained, and so needs less time to warm up."""


@dataclass(eq=False, repr=False)
class BspTrainer(Trainer):
    """Trains the steps of a `StepPlan`.

    Attributes:
        shard: The shard of the worker's own peer, if it has one.
        error: Why the last attempt failed; None once a push has succeeded.
    """

    shard: Shard | None = None

    def __post_init__(self) -> None:
        self._now = precise_clock()
        self._meter = SpeedMeter(self._payload())
        self._machine = StepMachine(uses_solver=self.spec.uses_solver)
        self._gradients = StepGradients(self, self._machine, self._meter)
        self._bursts = Bursts(self, self._machine, self._meter, self.shard)
        self._partly_pulled = -1  # the step of which the back buffer has some slices
        self._waiting: asyncio.Timeout | None = None
        self.error: str | None = None

    def leave(self) -> None:
        """Ask the training loop to stop after the current step or burst.

        If the shards acknowledged a step before it was replicated, the loop first waits until that step
        is committed.
        """
        if self._machine.leave():
            self._interrupt()

    async def train(self, plan: StepPlan, group: asyncio.TaskGroup) -> None:
        """Train until the plan has no more steps for this worker. Replies to reports extend the plan.

        Also returns when the worker is leaving, or has put a non-finite result into its report.

        Args:
            plan: The first plan.
            group: Owns the task that reports in the background.

        Raises:
            ParamserverError: A request to a shard failed.
        """
        self._machine.start(plan)
        self._partly_pulled = -1
        event = StepEvent.READY
        completed = False
        reporting = group.create_task(self._report_periodically())
        try:
            while (share := self._machine.advance(event)) is not None:
                event = await self._work_on(share)
            completed = True
        except GradientNotFinite:
            pass
        finally:
            reporting.cancel()
            self.thread.drop_ahead()
            self._gradients.drop_ahead()
            # Without a revision, the scheduler sends the plan again.
            self._record_progress(self._machine.plan.revision if completed else None)

    async def calibrate(self, work: Calibrate) -> None:
        """Measure this worker's speed on a microbatch whose result is discarded."""
        self._meter.reset()
        if not work.is_spare:
            self._record_updates(work.window.step)
        started = self._now()
        has_trained = self._gradients.has_trained
        # A step that overlaps hides its push, so it waits for only one of its two transfers.
        arrays = 2 if self.table.crosses_hosts and self.thread.overlaps else 1
        limit = MAX_RECALIBRATION_SECONDS if has_trained else MAX_CALIBRATION_SECONDS
        for done in range(1, MAX_SAMPLES + 1):
            if not work.is_spare or self.prefetcher.iteration == NO_WEIGHTS:
                pulling = self._now()
                await self.prefetcher.pull_latest(exact=False)
                self._meter.record_transfer((self._now() - pulling) / arrays, self._now())
            await self._gradients.measure(work.window)
            next_end = (self._now() - started) * (done + 1) / done
            if self._meter.is_warm or next_end > limit:
                break
        self.error = None
        speed = self._meter.pop_speed()
        self.reporter.pending.speed = speed._replace(warm=True) if speed else None

    # Reports

    def _payload(self) -> int:
        """Return the bytes of one transfer of the dense weights or gradient, after any compression."""
        table = self.spec.table
        if table.compression is None:
            return table.size * ITEMSIZE
        return sum(SliceCodec(table).sizes)

    def _record_updates(self, step: int) -> None:
        if self.shard is not None:
            self._meter.record_updates(step, self.shard.busy_seconds, self._now())

    def _record_progress(self, revision: int | None, *, remaining: float | None = None) -> None:
        pending = self.reporter.pending
        machine = self._machine
        pending.progress = StepProgress(machine.step, machine.committed, revision, remaining)
        self._record_updates(machine.step)
        pending.speed = self._meter.pop_speed() or pending.speed

    async def _report_periodically(self) -> None:
        """Report until cancelled. Training continues while the scheduler fails over."""
        machine = self._machine
        while True:
            await asyncio.sleep(machine.plan.report_interval)
            self._record_progress(
                machine.plan.revision, remaining=self._meter.remaining(self._now())
            )
            self.reporter.pending.transient_error = self.error
            reply = await self.reporter.report_in_background()
            if isinstance(reply, StepPlan) and machine.update_plan(reply):
                self._interrupt()

    # One step

    async def _work_on(self, share: Share) -> StepEvent:
        """Take a burst of steps, or pull the current step's weights, or compute and push that step."""
        step = self._machine.step
        overlapped = None
        try:
            if self.error is None:
                burst = self._bursts.begin()
                if burst is not None:
                    self._gradients.drop_ahead()
                    await self._bursts.take(burst)
                    return StepEvent.READY
            if self.prefetcher.iteration != step:
                self._gradients.drop_ahead()
                return await self._pull(step)
            started = self._now()
            overlapped = Overlapped(self._chunk_size()) if self.table.crosses_hosts else None
            sums = await self._gradients.compute(share, overlapped)
            if self._machine.ranges(step) == share.ranges:
                await self._push(share.window, step, sums, overlapped)
                self._meter.record_step(self._now() - started, self._now())
                return StepEvent.PUSHED
        except StepNotOpen as error:
            log.debug("recomputing from step %s: %s", self._machine.floor, error)
            # A worker without a part in the undone step stays at this one. Pulling its weights again
            # waits for the others to repeat that step, whereas another push would be rejected at once.
            self.prefetcher.invalidate()
            return StepEvent.PUSH_REJECTED
        except StepPassed:  # pulling the step again tells how far the shards are
            self.prefetcher.invalidate()
            await asyncio.sleep(MIN_RETRY_DELAY)
        except StepAbandoned:
            pass
        finally:
            if overlapped is not None:
                await cancel_and_wait(*overlapped.staged.values())
        return StepEvent.READY

    def _chunk_size(self) -> int:
        """Return the most elements in a request that suit the slowest link, or 0 if it is unknown."""
        hosts = {group.member.host for group in self.table.router.groups()}
        return ChunkLimits(
            len(hosts), bytes_in_flight(self._machine.plan.link) // ITEMSIZE
        ).chunk_size

    async def _pull(self, step: int) -> StepEvent:
        """Pull the weights of a step, or learn that the step is already committed."""
        is_partial = self._partly_pulled == step
        self._partly_pulled = -1
        buffer = self.prefetcher.back_buffer(clear=not is_partial)
        started = self._now()
        pull = self.table.pull_into(
            buffer,
            step=step,
            timeout=self.spec.timeout,
            uncommitted=True,
            approximate=True,
            slices=[i for i, at in enumerate(buffer.steps) if at != step] if is_partial else None,
        )
        version = self._machine.begin_pull()
        pulling = self.table.router.unless(
            lambda entry: version not in (None, entry.chain_version), pull
        )
        try:
            if not await self._unless_interrupted(pulling):
                return StepEvent.PULL_FAILED
        finally:
            seconds = self._now() - started
            network = min(self._meter.transfer, seconds)
            self.reporter.pending.record_time(network=network, waiting=seconds - network)
        if not is_partial:  # or the pull says nothing about the other slices
            self._machine.record_committed(buffer.committed)
        if buffer.is_at_step(step):
            self.prefetcher.swap(step)
        elif self._machine.floor <= step:  # the shards moved on; the next reply will say so
            await asyncio.sleep(MIN_RETRY_DELAY)
        return StepEvent.READY

    async def _push(
        self, window: Window, step: int, sums: list[PartialSum], overlapped: Overlapped | None
    ) -> None:
        """Push a step's sums, and wait for the next step's weights."""
        early = self._machine.begin_push(self.table.router.entry.chain_version)
        gradients = self._gradients
        is_compressed = self.spec.table.compression is not None
        pulls = self.spec.uses_solver or (is_compressed and overlapped is None)
        into = None if pulls else self.prefetcher.back_buffer()
        if early:
            gradients.start_ahead(step + 1, into.weights if into is not None else None, overlapped)
        started = self._now()
        gradients.open_pushes += 1
        push = self.table.push_sums(
            sums,
            step=step,
            microbatches=window.microbatches,
            into=into,
            early=early,
            # A local optimizer has already applied the rate that an operator has set.
            learning_rate=window.learning_rate if self.spec.local_optimizer is None else None,
            overlapped=overlapped,
        )
        try:
            outcome = await self._unless_interrupted(push)
        except BaseException as error:
            gradients.drop_ahead()
            self.reporter.pending.count_pushes(refused=isinstance(error, NonFinite))
            self.reporter.pending.record_time(waiting=self._now() - started)
            raise
        gradients.open_pushes -= 1
        self.error = None
        self._machine.record_committed(outcome.committed)
        pending = self.reporter.pending
        now = self._now()
        if outcome.duplicate:
            pending.count_pushes(duplicate=1)
        compute = min(gradients.seconds_ahead, now - started)
        network = max(now - started - compute - outcome.held, 0.0)
        waiting = max(now - started - compute - network, 0.0)
        pending.record_time(compute=compute, network=network, waiting=waiting)
        # The time behind the computation counts too, or a calibrating worker's link would seem slower.
        arrays = len(sums) if into is None else len(sums) + 1
        transfer = max(now - started - outcome.held, 0.0) / arrays
        self._meter.record_transfer(transfer, now, remote=overlapped is not None)
        if into is not None and into.is_at_step(step + 1):
            self.prefetcher.swap(step + 1)
        elif into is not None:
            self._partly_pulled = step + 1 if is_compressed else -1
            gradients.drop_ahead()

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(asyncio.get_running_loop().time())

    async def _unless_interrupted[T](self, request: Awaitable[T]) -> T:
        """Await a request to the shards, and raise `StepAbandoned` if this worker abandons the step.

        The request may take long, because the shards wait for the other workers' gradients.
        """
        try:
            async with asyncio.timeout(None) as self._waiting:
                return await request
        except TimeoutError:
            raise StepAbandoned from None
        finally:
            self._waiting = None

"""The worker's loop of one run: ask for work, pull, compute, push, report."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import TypeVar

from paramserver.base.arrays import Floats, aligned
from paramserver.base.spans import Span
from paramserver.base.timing import LEAVE_TIMEOUT, MAX_RETRY_DELAY, MIN_RETRY_DELAY
from paramserver.base.waiting import root_cause
from paramserver.client.push_result import PushResult
from paramserver.client.table import TableClient
from paramserver.errors import DeadlineExceeded, Evicted, NonFinite, ParamserverError, TryAgain
from paramserver.spec.run import OVERFLOW_LOSS, RunSpec
from paramserver.training.task import FULL_BATCH, Compute, MicrobatchInfo, StepResult
from paramserver.training.worker.downpour import Downpour
from paramserver.training.worker.prefetch import WeightPrefetcher
from paramserver.training.worker.reporter import MAX_ERROR_CHARS, TRANSIENT_ERRORS, Reporter
from paramserver.wire.messages.scheduler import (
    Ack,
    Evaluate,
    Finished,
    InitWeights,
    MicrobatchDone,
    Microbatches,
    RangeDone,
    RangeEvaluated,
    TrainRange,
)

log = logging.getLogger(__name__)


T = TypeVar("T")


class RunWorker:
    """Works on one run until it has finished.

    ``run_address`` returns the address of the scheduler's primary by the current map.
    """

    def __init__(
        self,
        spec: RunSpec,
        reporter: Reporter,
        table: TableClient,
        compute: Compute,
        executor: Executor,
    ) -> None:
        self._spec = spec
        self._table = table
        self._compute = compute
        self._executor = executor
        self._reporter = reporter
        admission = self._admission if spec.table.consistency == "ssp" else None
        self._pulling = WeightPrefetcher(table, spec.table.size, spec.timeout, admission)
        self._downpour: Downpour | None = None
        if spec.pull_every is not None:
            accrue = partial(self._off_loop, compute.accumulate)
            self._downpour = Downpour(
                self._pulling, spec.local_steps, spec.pull_every, spec.table.optimizer, accrue
            )
        self._pushes: dict[int, asyncio.Task[bool]] = {}
        self._gradients: dict[int, Floats] = {}
        self._spare: list[Floats] = []
        self._group: asyncio.TaskGroup | None = None
        self._leaving = False
        self._push_limit: asyncio.Timeout | None = None
        self._pass = 0

    def __repr__(self) -> str:
        return f"<RunWorker on {self._spec.name}: {self._reporter!r}, {self._pulling!r}>"

    @property
    def scheduler_unreachable(self) -> bool:
        """True if the scheduler has not answered for a while, not even to heartbeats."""
        return self._reporter.silence > max(LEAVE_TIMEOUT, 2 * self._spec.heartbeat_interval)

    def leave(self) -> None:
        """Finish the step under way, report it, and leave the run."""
        self._leaving = True
        if self._push_limit is not None:
            now = asyncio.get_running_loop().time()
            self._push_limit.reschedule(now + self._spec.timeout)

    async def run(self) -> Finished:
        """Work until the run is over, or until this worker has left it.

        After a failed request the worker asks for work again, since the map may have changed, for
        as long as the scheduler's primary can be reached. If the run has begun another attempt, this
        peer's map will say so soon, and end this worker.

        Raises:
            Evicted: this incarnation was dropped.
            Barred: it was dropped for a fault of its own.
            TryAgain: the scheduler could not be reached for ``recovery_timeout`` seconds.
            ParamserverError: a peer refused a request for good, or failed at it; the scheduler knows.
        """
        pause, said = MIN_RETRY_DELAY, ""
        while True:
            try:
                return await self._work()
            except NonFinite as error:  # the weights of a step whose microbatches have overflowed
                self._reporter.pending.non_finite_error = str(error)
            except TRANSIENT_ERRORS as error:
                if str(error) != said:
                    said = str(error)
                    log.debug("asking for work again: %s", said)
                self._reporter.pending.transient_error = said[:MAX_ERROR_CHARS]
                if self._reporter.silence > self._spec.recovery_timeout:
                    raise TryAgain(
                        f"run {self._spec.name} was out of reach for "
                        f"{self._spec.recovery_timeout:g} s: {error}"
                    ) from error
                await asyncio.sleep(pause)
                recent = self._reporter.silence < 2 * pause
                pause = MIN_RETRY_DELAY if recent else min(pause * 2, MAX_RETRY_DELAY)
                self._pulling.forget()
            except Evicted as error:
                # It may have been a shard that said so: the scheduler knows why it dropped this worker.
                raise await self._last_report() or error from None
            except ParamserverError as error:
                self._reporter.pending.fatal_error = str(error)[:MAX_ERROR_CHARS]
                await self._last_report()
                raise

    async def _last_report(self) -> Evicted | None:
        """Report once more, if the scheduler takes it; return why it dropped this worker, if it did."""
        try:
            await self._reporter.report(wants_work=False)
        except Evicted as error:
            return error
        except ParamserverError as error:
            log.info("the last report was not taken: %s", error)
        return None

    async def _work(self) -> Finished:
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                beats = group.create_task(self._reporter.send_heartbeats())
                try:
                    return await self._loop()
                finally:
                    beats.cancel()
                    self._pulling.stop()
                    for push in self._pushes.values():
                        push.cancel()
                    self._pushes.clear()
        except BaseExceptionGroup as several:
            raise root_cause(several) from several
        finally:
            self._group = None

    async def _loop(self) -> Finished:
        while True:
            if self._leaving:
                await self._settle_pushes()
                await self._reporter.leave()
                return Finished("left", None)
            work = await self._reporter.report(wants_work=True)
            if isinstance(work, Finished):
                return work
            if isinstance(work, InitWeights):
                weights = await self._off_loop(self._compute.initial_weights, work.seed)
                await self._table.initialize(weights)
                del weights  # or this copy of the model stays in memory for the whole run
                self._reporter.pending.initialized = True
            elif isinstance(work, Microbatches):
                await self._do_microbatches(work)
            elif isinstance(work, TrainRange):
                await self._do_range(work)
            elif isinstance(work, Evaluate):
                await self._do_evaluate(work)

    async def _train(
        self,
        epoch: int,
        span: Span,
        pieces: Sequence[Span],
        update: int,
        out: Floats,
        share: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Compute what a span pushes: its gradient, or the result of local steps on it.

        ``pieces`` are the local steps' minibatches, ``update`` the number of server updates in the
        weights, ``share`` the microbatch of the step that the span is.
        """
        weights, optimizer = self._pulling.weights(), self._spec.local_optimizer
        if optimizer is None:
            gradient = self._compute.gradient
            where = epoch, span.start, span.stop, out, share
            return await self._off_loop(gradient, weights, *where)
        rate, momentum, _ = optimizer.hyperparameters_at(update)
        return await self._off_loop(
            self._compute.train_locally, weights, epoch, pieces, rate, out, momentum
        )

    # Training in bsp

    async def _do_microbatches(self, work: Microbatches) -> None:
        pulling = self._pulling
        if pulling.iteration != work.step:
            assert self._group is not None
            if pulling.iteration > work.step:
                await self._give_up([*self._pushes])
            if not await pulling.begins(self._group, work.step):
                return
            await self._settle_pushes()
            if not pulling.front.is_at_step(work.step):
                pulling.forget()
                # Other workers had our microbatches, and the scheduler has yet to hear of them.
                await asyncio.sleep(MIN_RETRY_DELAY)
                return
        for microbatch, start, stop in work.microbatches:
            gradient = self._gradients.get(microbatch)
            if gradient is None:
                gradient = self._spare.pop() if self._spare else aligned(self._spec.table.size)
                self._gradients[microbatch] = gradient
            await self._give_up([microbatch])
            span = Span(start, stop)
            pieces = span.split(work.local_steps)
            share = MicrobatchInfo(
                work.step, microbatch, self._spec.table.microbatches, work.examples
            )
            result = await self._train(work.epoch, span, pieces, work.step, gradient, share)
            if self._spec.uses_solver and not result.finite:
                gradient[:] = 0  # a trial that went too far is no fault: its solver goes back
                result = StepResult(result.examples, {"loss": OVERFLOW_LOSS})
            if not self._sound(result, f"microbatch {microbatch} of step {work.step}"):
                return
            last, chain_version = (
                microbatch == work.microbatches[-1].microbatch,
                self._table.chain_version,
            )
            closed = await self._push_microbatch(work.step, microbatch, result, gradient, last=last)
            if self._reporter.pending.non_finite_error is not None:
                return
            self._reporter.pending.microbatch_done(
                MicrobatchDone(work.step, microbatch, result.examples, dict(result.sums)),
                chain_version,
            )
            if closed:  # idle workers have done the rest
                return

    async def _push_microbatch(
        self, step: int, microbatch: int, result: StepResult, gradient: Floats, *, last: bool
    ) -> bool:
        """Push a microbatch and wait until every primary holds it; return True if its step has closed.

        Else its commit is awaited later.

        With the commit of the ``last`` microbatch come the next step's weights.
        """
        assert self._group is not None
        held: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        into = self._pulling.room() if last else None

        def note(_: object = None) -> None:
            if not held.done():
                held.set_result(None)

        async def push() -> bool:
            try:
                outcome = await self._table.send_microbatch(
                    gradient,
                    step=step,
                    microbatch=microbatch,
                    examples=result.examples,
                    on_received=note,
                    into=into,
                )
            except NonFinite as error:
                self._reporter.pending.refused += 1
                self._reporter.pending.non_finite_error = str(error)
                return False
            self._reporter.pending.duplicate += outcome.duplicate
            return outcome.committed

        self._pushes[microbatch] = task = self._group.create_task(push())
        if last:
            self._pulling.comes_with(task)
        task.add_done_callback(note)
        await held
        return task.done() and task.result()

    async def _admission(self, iteration: int) -> None:
        """Wait until this worker may pull for an iteration of ssp, from the right primaries."""
        await self._table.wait_for_chain_version(
            await self._reporter.wait_for_pull_permit(iteration)
        )

    async def _settle_pushes(self) -> None:
        """Wait for the answers to an earlier step's pushes, whose buffers are free then."""
        for microbatch, push in list(self._pushes.items()):
            await push
            self._pushes.pop(microbatch, None)
        self._spare += self._gradients.values()
        self._gradients.clear()

    async def _give_up(self, microbatches: Iterable[int]) -> None:
        """Wait no more for the answers to pushes of some microbatches.

        After a failover, microbatches that were pushed are assigned again, or those of the step before. The
        answers come when their step closes, which may need the work that we are about to do.
        """
        pushes = [
            self._pushes.pop(microbatch)
            for microbatch in microbatches
            if microbatch in self._pushes
        ]
        for push in pushes:
            push.cancel()
        if pushes:
            await asyncio.wait(pushes)

    # Training in ssp and asp

    async def _do_range(self, work: TrainRange) -> None:
        size = work.batch_size
        batch = max(size // self._spec.local_steps, 1)
        iteration = work.step
        gradient = self._gradients.setdefault(0, aligned(self._spec.table.size))
        for start in range(work.start, work.stop, size):
            stop = min(start + size, work.stop)
            pieces = [Span(at, min(at + batch, stop)) for at in range(start, stop, batch)]
            if self._downpour is not None:
                result = await self._downpour.train(work.epoch, pieces, gradient)
            else:
                await self._pulling.next(None, iteration)
                if self._spec.local_optimizer is None:
                    assert self._group is not None
                    # In local training, weights without its own last period would add it twice.
                    self._pulling.pull_ahead(self._group, None, iteration + 1)
                update = int(self._pulling.front.versions.min())
                result = await self._train(work.epoch, Span(start, stop), pieces, update, gradient)
            if not self._sound(result, f"positions {start} to {stop} of epoch {work.epoch}"):
                return
            try:
                outcome = await self._push(gradient, stop - start)
            except NonFinite as error:
                self._reporter.pending.refused += 1
                self._reporter.pending.non_finite_error = str(error)
                return
            except BaseException:
                # The push may have reached some primaries.
                self._reporter.pending.repeated += stop - start
                raise
            self._reporter.pending.pushed(outcome)
            self._reporter.pending.range_done(
                RangeDone(work.lease, stop, result.examples, dict(result.sums)),
                self._table.chain_version,
            )
            iteration += 1
            if stop < work.stop:
                answer = await self._reporter.report(wants_work=False)
                lease_revoked = isinstance(answer, Ack) and answer.lease_revoked
                if lease_revoked or self._leaving:
                    return

    async def _push(self, gradient: Floats, examples: int) -> PushResult:
        """Push what so many examples made, and repeat that push for ``recovery_timeout`` seconds.

        If it was given up while its copies are on a slow link, the examples would be trained again. A
        worker that leaves waits one timeout at most.
        """
        try:
            async with asyncio.timeout(None) as self._push_limit:
                return await self._table.push(
                    gradient,
                    scale=1.0 / examples if self._spec.mode == "gradient" else 1.0,
                    computed_from=self._pulling.front,
                    finite=True,
                    timeout=self._spec.timeout if self._leaving else self._spec.recovery_timeout,
                )
        except TimeoutError:
            raise DeadlineExceeded("a push had no answer, and this worker leaves") from None
        finally:
            self._push_limit = None

    # Evaluation

    async def _do_evaluate(self, work: Evaluate) -> None:
        """Evaluate with the weights of the pass: in bsp of its step, else as they stand now."""
        if work.step is not None:
            if self._pulling.iteration != work.step:
                assert self._group is not None
                if not await self._pulling.begins(self._group, work.step):
                    return
                await self._settle_pushes()
        elif self._pass != work.pass_id:
            await self._pulling.fresh()
        self._pass = work.pass_id
        result = await self._off_loop(
            self._compute.evaluate, self._pulling.weights(), work.start, work.stop, work.split
        )
        self._reporter.pending.evaluated.append(
            RangeEvaluated(work.lease, result.examples, dict(result.sums))
        )
        self._reporter.pending.measured = result.measured

    # Computing

    def _sound(self, result: StepResult, what: str) -> bool:
        """Return True if a result is finite; if it is not, the next report says so."""
        if result.finite:
            return True
        made = "gradient of" if self._spec.local_optimizer is None else "local training on"
        self._reporter.pending.non_finite_error = (
            f"its {made} {what} held NaN or infinity (on {self._reporter.device}); nothing was sent"
        )
        log.error("%s", self._reporter.pending.non_finite_error)
        return False

    async def _off_loop(self, function: Callable[..., T], *arguments: object) -> T:
        """Run blocking numerical work on the compute thread."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, function, *arguments)

"""DiLoCo, in which each worker trains its own weights and synchronizes one fragment at a time.

After ``local_steps / fragments`` steps of the fastest worker, all workers push the next fragment's
change since its last synchronization. The shards merge these changes in a *round*. With ``overlap``,
the workers keep training during the round, so that a slow network costs no compute time.

The invariant is that every local step reaches the shards exactly once in each fragment, although the
round's result does not contain the steps that were taken while it was under way. Overwriting the
fragment with that result would lose those steps, and ignoring the result would push the earlier steps
again. So the worker remembers the fragment's values at the push, and `_merge` rebases it:

    local = result + (local - pushed)

A fragment is not pushed again until that has happened.

For example, a weight is 10 on the shards. A worker trains it to 8, and pushes the change 10 - 8 = 2.
While the round is under way, the worker trains the weight further, to 7.5. The shards combine all
workers' changes, and the worker pulls the result, 7. It continues from 7 + (7.5 - 8) = 6.5. If it took
no more steps, its next push would be 7 - 6.5 = 0.5, which is exactly what the first push lacked.

The worker reports examples as trained only once every fragment has carried them to the shards. If it
fails before that, the scheduler assigns them again. See `docs/concepts/slow-networks.md`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from paramserver.base import (
    MIN_REPORT_INTERVAL,
    Floats,
    Notifier,
    RootCauseTaskGroup,
    Span,
    aligned,
    report_interval,
)
from paramserver.client import PulledTable
from paramserver.config import MAX_STEPS_PER_CALL
from paramserver.errors import NonFinite
from paramserver.scheduler import MAX_RESERVED
from paramserver.scheduler.messages import RangeDone, SyncProgress, SyncState, TrainRange
from paramserver.shard import EncodedGradient
from paramserver.shard.messages import RoundRules
from paramserver.training.task import StepResult
from paramserver.training.worker.trainer import Trainer
from paramserver_kernels.engine.magnitude import is_finite

CALL_SECONDS = 0.05
"""The intended duration of one call of the `Compute`. A worker synchronizes only between calls."""
ASSIGNMENT_SECONDS = 0.5
"""Seconds of work that a worker asks for whenever it has less than that left.

The value is small because the other workers may have to wait that long before a validation.
"""


@dataclass(slots=True)
class Fragment:
    """Adjacent slices that synchronize together.

    Attributes:
        slices: The indices of the slices.
        span: The range of the table's elements that the slices cover.
        sent: The worker's count of trained examples at the last push.
        synced: The worker's count of trained examples at the last push that was acknowledged.
        in_flight: True if the fragment was pushed, and the round's result has not been merged yet.
        arrived: True if the result is waiting to be merged.
    """

    slices: range
    span: slice
    sent: int = 0
    synced: int = 0
    in_flight: bool = False
    arrived: bool = False

    @property
    def is_free(self) -> bool:
        """True if this fragment of the model can be pushed again, as no exchange is still under way."""
        return self.arrived or not self.in_flight


class _Trained(NamedTuple):
    """The ``result`` of local steps that advanced an ``assignment`` to ``position``.

    ``after`` is the number of examples that the worker had trained in total after those steps.
    """

    after: int
    assignment: int
    position: int
    result: StepResult


@dataclass(slots=True)
class _Session:
    """The state of one call of `DilocoTrainer.train`.

    Attributes:
        shared: The weights as of each fragment's last pull. A later session cannot reuse them,
            because a cancelled push or call of the thread may still be using the buffer.
        fragments: The model's fragments.
        ranges: The assigned ranges that remain to be trained. Training continues at the ``start`` of
            the first range.
        known: The number of the newest assignment.
        state: The scheduler's last reply; None until the first.
        trained: The examples trained so far.
        unsynced: The results of the trained examples that have not been reported to the scheduler yet.
        sync: The number of the last synchronization that this worker began.
        steps: The number of local steps since that synchronization began.
        pushed: See `SyncProgress`.
        closed: See `SyncProgress`.
        flushing: True once the worker takes no more steps, and only synchronizes its remaining changes.
    """

    shared: PulledTable
    fragments: list[Fragment]
    ranges: deque[TrainRange]
    known: int
    state: SyncState | None = None
    trained: int = 0
    unsynced: deque[_Trained] = field(default_factory=deque)
    sync: int = 0
    steps: int = 0
    pushed: int = 0
    closed: int = 0
    flushing: bool = False

    def fragment(self, sync: int) -> Fragment:
        return self.fragments[sync % len(self.fragments)]

    @property
    def unsynced_examples(self) -> int:
        return self.trained - min(fragment.synced for fragment in self.fragments)


class DilocoTrainer(Trainer):
    """Trains on the assignments of one incarnation of a worker, in the mode "diloco"."""

    def __post_init__(self) -> None:
        assert self.spec.diloco is not None
        self._settings = self.spec.diloco
        self._now = asyncio.get_running_loop().time
        self._local = aligned(self.spec.table.size)
        self._trained = aligned(self.spec.table.size)
        # The local weights at each fragment's last push.
        self._pushed = aligned(self.spec.table.size)
        self._step_seconds = CALL_SECONDS
        self._changes = Notifier()
        self._report_now = asyncio.Event()
        self._leaving = False

    def leave(self) -> None:
        """Make `train` synchronize what it has trained, and return."""
        self._leaving = True
        self._changes.notify()

    async def train(self, work: TrainRange, _: asyncio.TaskGroup) -> None:
        """Train on ``work`` and on all following assignments, and then synchronize all fragments.

        The final results, or a result that is not finite, are added to the next report to the
        scheduler, which this method does not send. It starts no task that outlives it,
        so it ignores the group.

        Raises:
            ParamserverError: A pull, push or report failed; unsynchronized examples are trained again.
        """
        self.stopwatch.start()
        bounds = self.spec.table.bounds
        count = self.spec.table.slices
        spans = Span(0, count).split(min(self._settings.fragments, count))
        fragments = [
            Fragment(range(s.start, s.stop), slice(bounds[s.start], bounds[s.stop])) for s in spans
        ]
        session = _Session(PulledTable(self.spec.table), fragments, deque([work]), work.assignment)
        try:
            async with RootCauseTaskGroup() as group:
                reporting = group.create_task(self._report(session))
                await self._pull(session, range(count))
                await self.thread.run(np.copyto, self._local, session.shared.weights)
                if await self._train(session, group):
                    await self._flush(session, group)
                reporting.cancel()
        finally:  # also if a failed heartbeat cancels this call
            self.reporter.pending.repeated += session.unsynced_examples
            self.reporter.pending.sync = None

    async def _train(self, session: _Session, group: asyncio.TaskGroup) -> bool:
        """Train until no assignment is left; return False if a result was not finite."""
        interval = math.ceil(self.spec.local_steps / len(session.fragments))
        await self._until(lambda: session.state is not None)
        assert session.state is not None
        session.sync = session.state.due
        while not self._leaving:
            await self._merge(session)
            if not session.ranges:
                if session.state.drained:
                    break
                self._report_now.set()
                await self._until(
                    lambda: bool(session.ranges) or _is_drained(session) or self._leaving
                )
                continue
            # Every push is followed by at least one step. `_flush` then has something to push for each
            # fragment, which matters because the other workers wait for each fragment's round.
            own_due = session.sync + 1 if session.steps >= interval else session.sync
            due = max(own_due, session.state.due)
            # A worker that is behind pushes every fragment that the others are waiting for.
            for sync in range(max(session.sync, due - len(session.fragments)) + 1, due + 1):
                session.sync = sync
                session.steps = 0
                self._report_now.set()
                await self._synchronize(session, sync, group)
                if not self._settings.overlap:
                    await self._wait_unless_late(session, sync)
            if not await self._take_steps(session, interval - session.steps):
                return False
        return True

    async def _take_steps(self, session: _Session, most: int) -> bool:
        """Take up to ``most`` local steps on the worker's current range of examples.

        The result is False if the steps produced NaN or infinity.
        """
        work = session.ranges[0]
        count = max(min(most, MAX_STEPS_PER_CALL, int(CALL_SECONDS / self._step_seconds)), 1)
        size = work.batch_size
        stop = min(work.start + count * work.batch_size, work.stop)
        batches = [Span(at, min(at + size, stop)) for at in range(work.start, stop, size)]
        started = self._now()
        # Schedules count the minibatches of all workers, so a recipe means the same on any cluster.
        update = work.epoch * -(-self.spec.examples // size) + work.start // size
        with self.stopwatch.measure("compute"):
            result = await self.thread.train_locally(
                self._local, work.epoch, batches, update, self._trained, work.learning_rate
            )
            await self.thread.run(np.copyto, self._local, self._trained)
        where = f"positions {work.start} to {stop} of epoch {work.epoch}"
        if not self.thread.check_finite(result, where):
            return False
        seconds = max((self._now() - started) / len(batches), 1e-5)
        self._step_seconds = (self._step_seconds + seconds) / 2
        # Merging the results since the last push keeps the report small.
        if session.steps and session.unsynced[-1].assignment == work.assignment:
            result = session.unsynced.pop().result + result
        session.steps += len(batches)
        session.trained += stop - work.start
        session.unsynced.append(_Trained(session.trained, work.assignment, stop, result))
        session.ranges[0] = replace(work, start=stop)
        if stop == work.stop:
            session.ranges.popleft()
        if self._wanted(session) and not _is_drained(session):
            self._report_now.set()
        return True

    # Synchronization

    async def _synchronize(
        self, session: _Session, sync: int, group: asyncio.TaskGroup, *, last: bool = False
    ) -> None:
        """Start a fragment's exchange with the shards, once its previous one has ended."""
        fragment = session.fragment(sync)
        await self._wait_for(session, fragment)
        examples = session.trained - fragment.sent
        fragment.sent = session.trained
        if examples:
            fragment.in_flight = True
            with self.stopwatch.measure("network"):
                change = await self.thread.run(self._change_of, fragment, session.shared.weights)
            group.create_task(self._exchange(session, sync, change, examples, last=last))
            session.pushed = max(session.pushed, sync)  # only now, because the thread may hang
            self._report_now.set()

    def _change_of(self, fragment: Fragment, shared: Floats) -> Floats | EncodedGradient:
        """Return the fragment's outer gradient, which is the shared weights minus the local ones.

        The difference overwrites ``shared``, which is not needed again until the next pull refills it.
        """
        self._pushed[fragment.span] = self._local[fragment.span]
        span, state = self._split(fragment.span)
        shared[state] = self._local[state]  # a round averages the state itself
        with np.errstate(all="ignore"):
            shared[span] -= self._local[span]
        if not is_finite(shared[fragment.span]):
            raise NonFinite("its local steps produced NaN or infinity")
        return self.table.encode(shared, fragment.slices)

    def _split(self, span: slice) -> tuple[slice, slice]:
        """Split a range of the table into its trainable weights and its non-trainable state."""
        middle = min(max(self.spec.table.size - self.spec.table.state, span.start), span.stop)
        return slice(span.start, middle), slice(middle, span.stop)

    async def _exchange(
        self,
        session: _Session,
        sync: int,
        change: Floats | EncodedGradient,
        examples: int,
        *,
        last: bool,
    ) -> None:
        fragment = session.fragment(sync)

        def rules() -> RoundRules:
            assert session.state is not None
            workers = max(session.state.workers, 1)
            quorum = math.ceil(self._settings.quorum * workers)
            grace = self._settings.grace
            if self._leaving:  # the others may not push this fragment before it has to be gone
                quorum = 1
                grace = min(grace, ASSIGNMENT_SECONDS)
            elif last:  # the others need up to two assignments to get to their last push
                grace += 4 * ASSIGNMENT_SECONDS
            awaited = max(workers - session.state.stalled, quorum)
            return RoundRules(examples, awaited, quorum, grace, grace + self.spec.timeout, sync)

        with self.stopwatch.measure("network"):
            outcome = await self.table.push_checked(
                change,
                computed_from=session.shared.versions.tolist(),
                timeout=self.spec.timeout if self._leaving else self.spec.recovery_timeout,
                slices=fragment.slices,
                rules=rules,
            )
        self.reporter.pending.pushed(outcome)
        fragment.synced = fragment.sent
        synced = min(other.synced for other in session.fragments)
        while session.unsynced and session.unsynced[0].after <= synced:
            _, assignment, position, result = session.unsynced.popleft()
            done = RangeDone(assignment, position, result.examples, dict(result.sums))
            self.reporter.pending.range_done(done, self.table.router.entry.chain_version)
        if not last:
            session.closed = max(session.closed, sync)
            await self._pull(session, fragment.slices)
        fragment.arrived = not last
        fragment.in_flight = not last
        self._changes.notify()

    async def _pull(self, session: _Session, slices: range) -> None:
        timeout = self.spec.recovery_timeout
        with self.stopwatch.measure("network"):
            while not await self.table.pull_into(
                session.shared, step=None, timeout=timeout, slices=slices, approximate=True
            ):
                pass

    async def _merge(self, session: _Session) -> None:
        """Merge the shared weights that have arrived from the shards into the local weights.

        Each such fragment becomes the shared weights plus the local change since the fragment was
        pushed.
        """

        def rebase(whole: slice) -> None:
            span, state = self._split(whole)
            self._local[span] -= self._pushed[span]
            self._local[span] += session.shared.weights[span]
            # State stays between two valid values, so that a variance cannot become negative.
            own = self._local[state]
            mean = session.shared.weights[state]
            limits = np.minimum(own, mean), np.maximum(own, mean)
            np.clip(own - self._pushed[state] + mean, *limits, out=own)

        for fragment in session.fragments:
            if fragment.arrived:
                await self.thread.run(rebase, fragment.span)
                fragment.in_flight = fragment.arrived = False

    async def _wait_for(self, session: _Session, fragment: Fragment) -> None:
        await self._until(lambda: fragment.is_free)
        await self._merge(session)

    async def _wait_unless_late(self, session: _Session, sync: int) -> None:
        """Wait for the result of a synchronization, unless the other workers have gone on without it.

        A late push stays in a round of its own until the others push that fragment again. A worker that
        waited for that round would be late for the next one too, and so for all of them.
        """
        fragment = session.fragment(sync)

        def is_late() -> bool:
            assert session.state is not None
            return fragment.synced < fragment.sent and session.state.due > sync

        await self._until(lambda: fragment.is_free or is_late())
        await self._merge(session)

    async def _flush(self, session: _Session, group: asyncio.TaskGroup) -> None:
        """Push the local changes to every part of the model a last time, so that no step is lost."""
        session.flushing = True
        assert session.state is not None
        count = len(session.fragments)
        first = max(session.sync, session.state.due - count) + 1
        left = {sync: session.fragment(sync) for sync in range(first, first + count)}
        while left:  # in any order, because a fragment's round may be waiting for another's
            await self._until(lambda: any(fragment.is_free for fragment in left.values()))
            sync = next(sync for sync, fragment in left.items() if fragment.is_free)
            del left[sync]
            await self._synchronize(session, sync, group, last=True)
        await self._until(lambda: not any(fragment.in_flight for fragment in session.fragments))

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait until an exchange or a report makes ``condition`` true.

        The wait needs no timeout of its own. If an exchange or a report times out, its error cancels
        it.
        """
        while not await self._changes.until(condition, self.spec.timeout):
            pass

    # Reports

    def _wanted(self, session: _Session) -> int:
        """Return how many more minibatches to request from the scheduler; 0 if none are needed now."""
        left = sum((work.stop - work.start) / work.batch_size for work in session.ranges)
        # A worker may hold the unsynchronized assignments of two rounds, and the scheduler gives it at
        # most `MAX_RESERVED`. Each assignment must therefore be large enough.
        least = 4 * self.spec.local_steps / MAX_RESERVED
        steps = math.ceil(max(ASSIGNMENT_SECONDS / self._step_seconds, least))
        return steps if left < steps and not self._leaving and not session.flushing else 0

    async def _report(self, session: _Session) -> None:
        """Report until cancelled. Training continues while the scheduler fails over."""
        while True:
            self._report_now.clear()
            self.stopwatch.lap()
            wanted = self._wanted(session)
            self.reporter.pending.sync = SyncProgress(
                session.sync, session.known, wanted, session.trained, session.pushed, session.closed
            )
            if (reply := await self.reporter.report_in_background()) is None:
                await asyncio.sleep(MIN_REPORT_INTERVAL)  # each failed report is sent again later
                continue
            assert isinstance(reply, SyncState)
            for assignment, epoch, start, stop in reply.assignments:
                size = reply.batch_size
                rate = reply.learning_rate
                session.ranges.append(TrainRange(assignment, epoch, start, stop, size, 0, rate))
                session.known = assignment
            session.state = reply
            self._changes.notify()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(report_interval(reply.workers)):
                    await self._report_now.wait()


def _is_drained(session: _Session) -> bool:
    return session.state is not None and session.state.drained

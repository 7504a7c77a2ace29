"""Takes snapshots of a run while it trains: its slices, and the scheduler's state that fits them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol, cast

from paramserver.base import gather_or_cancel
from paramserver.checkpoint.messages import PinSlices
from paramserver.checkpoint.slices.primaries import Primaries
from paramserver.client import Router
from paramserver.config import RunSpec, TableRunSpec
from paramserver.errors import (
    Moved,
    NonFinite,
    NotReady,
    ParamserverError,
    Quarantined,
    Rejected,
    RequestFailed,
    TryAgain,
    UnknownTable,
    Unsupported,
)
from paramserver.scheduler.messages import AwaitSnapshot, SnapshotAt, TakeSnapshot

log = logging.getLogger(__name__)

MIN_STEPS_AHEAD = 4
"""How far ahead a BSP snapshot is scheduled. The distance doubles each time the step is missed."""
MAX_STEPS_AHEAD = 4096
MAX_ATTEMPTS = 12
RETRY_DELAY = 0.1


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The slices of a run, pinned on their primaries.

    Attributes:
        primaries: The shards that have pinned them.
        id: The name under which they are pinned.
        target: The update count that was asked for.
        versions: The update count and the step of each slice.
    """

    primaries: Primaries
    id: str
    target: int
    versions: list[tuple[int, int]]


class Pin(Protocol):
    """A function that pins a snapshot of a run's slices, replacing the one that it pinned before."""

    async def __call__(self, step: int | None, *, overdue: Callable[[], bool] = ...) -> Snapshot:
        """Return a snapshot at the start of the BSP ``step``, or of the current state if that is None.

        The call waits for ``step`` for as long as the shards respond, until ``overdue`` returns True.

        Raises:
            Rejected: A shard has already passed ``step``.
            RequestFailed, NotReady: A shard did not respond, or did not reach ``step``, in time.
        """


@dataclass(eq=False, repr=False)
class RunSnapshots:
    """Takes the snapshots of one attempt of a run.

    Args:
        spec: The attempt's specification.
        router: Reaches the primaries of the run's table.
        run_address: Returns the scheduler's address in the current cluster map.
    """

    spec: RunSpec
    router: Router
    run_address: Callable[[], str]

    _ahead: int = field(default=MIN_STEPS_AHEAD, init=False)
    _numbers: itertools.count[int] = field(default_factory=itertools.count, init=False)

    def _primaries(self) -> Primaries:
        router = self.router
        router.groups()  # raises unless the map has this attempt
        return Primaries(router.pool, router.source.view.map, router.table, self.spec.timeout)

    @contextlib.asynccontextmanager
    async def session(self, *, reserve: bool = False, export: bool = False) -> AsyncIterator[Pin]:
        """Yield a function that pins the run's slices, and unpin them afterwards.

        Args:
            reserve: True if the run continues to train while its slices are pinned; see
                `Primaries.reserve`.
            export: True if only the weights will be read. One checkpoint and one export can be in
                progress at the same time.
        """
        pinned: list[tuple[Primaries, str]] = []

        async def pin(step: int | None, *, overdue: Callable[[], bool] = lambda: False) -> Snapshot:
            primaries = self._primaries()
            name = f"{self.spec.tenure}-{next(self._numbers)}"
            # each BSP step is one update
            pinned[:] = [(primaries, name)]
            target = step or 0
            message = PinSlices(primaries.table, name, [], target=target, export=export)
            while True:
                last_round = overdue()
                versions = await primaries.pin(message)
                if step is not None:
                    highest = max(versions)[0]
                    if highest > step:
                        raise Rejected(f"a slice is at step {highest}, past {step}")
                if min(versions)[0] >= target:
                    return Snapshot(primaries, name, target, versions)
                if last_round:
                    raise NotReady(f"the shards of run {self.spec.name} did not reach step {step}")

        async def unpin() -> None:
            for primaries, name in pinned:
                await primaries.end(name)

        if reserve:
            await self._primaries().reserve()
        try:
            yield pin
        except Exception:  # not if cancelled: the shards then drop the table, or time out
            await unpin()
            raise
        await unpin()

    async def take(self, pin: Pin) -> tuple[dict[str, object], Snapshot]:
        """Take a consistent snapshot without pausing training.

        The invariant is that the weights contain every example that the scheduler's state counts as
        trained, and in BSP no other. Otherwise a resumed run would skip examples, or in BSP train some
        of them twice and so differ from an uninterrupted run.

        In BSP, the scheduler picks a step that lies a few steps ahead. The scheduler and the shards
        each keep their state as of the start of that step, however long the run takes to get there. If
        a shard has passed the step before the request arrives, a later step is tried. For example, a
        run is at step 100, and the scheduler picks step 104. The shards keep their slices after 104
        updates, and the scheduler keeps its progress after 104 steps. Training may be at step 110 when
        the transfer ends, but the checkpoint resumes with the minibatch of step 104.

        In SSP and ASP there is no common step, so the scheduler's state is taken first and the slices
        afterwards. Workers report a push only once it has been applied, so the slices have every push
        that the state counts. If the state counts 500 pushes and the slices have 503, a resumed run
        trains three minibatches again, but it skips none.

        If the run has ended or has no workers, its current state is taken.

        Returns:
            The scheduler's state, and the slices that ``pin`` has pinned for it.

        Raises:
            NonFinite, Quarantined: The table accepts no more updates.
            TryAgain: Every attempt missed its step, or the last step was applied on only some shards.
            RequestFailed, NotReady: The scheduler, a shard, or one of their replicas did not respond.
            UnknownTable: The run is not in the cluster.
        """
        inconsistent = failed = False
        for _ in range(MAX_ATTEMPTS):
            try:
                reply = await self._request(TakeSnapshot(run=self.spec.name, ahead=self._ahead))
                if reply.state is not None:
                    snapshot = await self._snapshot_now(reply, pin)
                    if snapshot is not None:
                        return snapshot
                    inconsistent = True
                    # Pushes may still be in flight, or a worker may return to complete the step.
                    await asyncio.sleep(RETRY_DELAY)
                    continue
                assert reply.step is not None
                snapshot = await self._snapshot_at(reply.step, pin)
                self._ahead = max(self._ahead // 2, MIN_STEPS_AHEAD)
                return snapshot
            except RequestFailed, NotReady:
                if failed:
                    raise
                failed = True  # retry once: this process may have stalled for the whole timeout
            except _StateUnavailable:
                continue  # if training has ended, the next reply has the final state
            except NonFinite, Quarantined, UnknownTable:
                raise  # there will be no later step
            except Moved:
                await asyncio.sleep(RETRY_DELAY)  # for the new map; the step was not too close
            except Rejected as error:
                log.debug("the snapshot at step %s was missed: %s", reply.step, error)
                self._ahead = min(self._ahead * 2, MAX_STEPS_AHEAD)
        if inconsistent:
            raise TryAgain(
                f"cannot checkpoint run {self.spec.name}: the last step reached only some shards, "
                "and no worker is left to repeat it; earlier checkpoints are kept"
            )
        raise TryAgain(
            f"run {self.spec.name} passed the snapshot's step {MAX_ATTEMPTS} times: try again"
        )

    async def take_after(self, step: int, pin: Pin) -> tuple[dict[str, object], Snapshot | None]:
        """Take the snapshot that matches the state that a script has saved after ``step`` steps.

        Returns the scheduler's state and the pinned slices. The slices are None unless the run has
        sparse tables. The errors are those of `take`.
        """
        reply = await self._request(TakeSnapshot(run=self.spec.name, ahead=0, committed=step))
        if reply.state is None:
            raise NotReady(f"the scheduler of run {self.spec.name} has no state for step {step}")
        return reply.state, await pin(step) if self.spec.table is not None else None

    async def _snapshot_at(self, step: int, pin: Pin) -> tuple[dict[str, object], Snapshot]:
        """Return the scheduler's state and a snapshot of the table, both from the start of ``step``.

        This waits however long the run takes to reach the step. The shards normally reach it before the
        scheduler, so they are given only a limited time once the scheduler has reached it.
        """
        now = asyncio.get_running_loop().time
        timeout = self.spec.recovery_timeout
        deadline = math.inf  # for the shards to reach the step; it does not limit the transfer

        async def scheduler_state() -> dict[str, object]:
            nonlocal deadline
            state = await self._scheduler_state_at(step)
            deadline = now() + 2 * timeout
            return state

        taking = pin(step, overdue=lambda: now() > deadline)
        results: list[Any] = await gather_or_cancel([scheduler_state(), taking])
        return results[0], results[1]

    async def _snapshot_now(
        self, now: SnapshotAt, pin: Pin
    ) -> tuple[dict[str, object], Snapshot] | None:
        """Take a snapshot of a run that is not advancing; return None if its slices' steps differ.

        In BSP, the shards may have committed steps that the last worker never reported. The
        scheduler is then told to count those steps.
        """
        assert now.state is not None
        # A deposed primary would lack pushes that the scheduler's state counts.
        await self.router.wait_for_chain_version(now.chain_version)
        table = await pin(None)
        if isinstance(self.spec, TableRunSpec) and self.spec.has_async_deltas:
            return await self._with_later_deltas(now.state), table
        steps = {step for _, step in table.versions}
        if now.step is None or steps == {now.step}:
            return now.state, table
        if len(steps) > 1 or min(steps) < now.step:
            return None
        updated = await self._request(
            TakeSnapshot(run=self.spec.name, ahead=self._ahead, committed=min(steps))
        )
        return (updated.state, table) if updated.state and {updated.step} == steps else None

    async def _with_later_deltas(self, state: dict[str, object]) -> dict[str, object]:
        """Return a ``state`` that counts as repeated what may have been pushed since it was taken.

        A resumed run cannot infer that from the slices' updates, because a delta has any number of
        examples. So the scheduler is asked again, now that the slices are pinned. It counts each
        example that they may contain either as trained or, if a worker still holds it, as repeated.
        """
        reply = await self._request(TakeSnapshot(run=self.spec.name, ahead=0))
        later = cast(dict[str, int], reply.state)
        trained_since = later["examples"] - cast(int, state["examples"])
        return {**state, "repeated_examples": later["repeated_examples"] + trained_since}

    async def _scheduler_state_at(self, step: int) -> dict[str, object]:
        """Wait for the scheduler's state at the start of ``step``, as long as it responds."""
        while True:
            reply = await self._request(AwaitSnapshot(run=self.spec.name, step=step))
            if reply.state is not None:
                return reply.state
            if reply.unavailable:
                raise _StateUnavailable(f"the scheduler has no state for step {step}")

    async def _request(self, message: TakeSnapshot | AwaitSnapshot) -> SnapshotAt:
        """Send a request to the scheduler, retrying through failovers for the run's timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.spec.timeout
        while True:
            remaining = deadline - loop.time()
            try:
                return await self.router.pool.request(
                    self.run_address(), message, timeout=remaining
                )
            except RequestFailed, NotReady, Unsupported:
                if deadline - loop.time() < 2 * RETRY_DELAY:
                    raise
                await asyncio.sleep(RETRY_DELAY)


class _StateUnavailable(ParamserverError):
    """The scheduler will never have a state for the snapshot's step."""

"""Takes consistent snapshots of a run while it trains, and writes them off the event loop."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats, gather_or_cancel
from paramserver.checkpoint.rows import MappedRows
from paramserver.checkpoint.runs.files import (
    MODEL_FILE,
    STATE_FILE,
    WRITE_ERRORS,
    Checkpoint,
    PartialCheckpoint,
    write,
)
from paramserver.checkpoint.runs.row_state import warm_rows, write_rows
from paramserver.checkpoint.runs.row_transfer import PinnedRows, RowSource
from paramserver.checkpoint.runs.snapshots import SnapshotClient, TableState
from paramserver.config import RunSpec
from paramserver.errors import (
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
from paramserver.rpc import ConnectionPool
from paramserver.scheduler import Run
from paramserver.scheduler.messages import AwaitSnapshot, ResumeRun, SnapshotAt, TakeSnapshot

log = logging.getLogger(__name__)

MIN_STEPS_AHEAD = 4
"""How far ahead a BSP snapshot is scheduled. The distance doubles each time the step is missed."""
MAX_STEPS_AHEAD = 4096
MAX_ATTEMPTS = 12
RETRY_DELAY = 0.1


class Versioned(Protocol):
    """A snapshot of a table, which may be in this process's memory or pinned on the shards."""

    @property
    def versions(self) -> npt.NDArray[np.int64]:
        """The (update count, step) of each slice, int64 [slices, 2]."""


T = TypeVar("T", bound=Versioned)
T_co = TypeVar("T_co", bound=Versioned, covariant=True)


class SnapshotTaker(Protocol[T_co]):
    """Takes a snapshot of a table."""

    async def __call__(self, step: int | None, *, overdue: Callable[[], bool] = ...) -> T_co:
        """Return a snapshot at the start of ``step``, or of the current state if ``step`` is None.

        `SnapshotClient.snapshot` describes ``overdue``.
        """


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A consistent snapshot of a run.

    Attributes:
        run: The scheduler's state.
        table: The weights and the optimizer state.
        rows: The rows, which are still on the shards; None if the run has none.
    """

    run: dict[str, object]
    table: TableState
    rows: PinnedRows | None = None


@dataclass(eq=False, repr=False)
class Checkpointer:
    """Takes, writes and restores the snapshots of one run, one at a time.

    Args:
        spec: The run.
        pool: Connections to the scheduler.
        client: The client of the run's table.
        run_address: Returns the scheduler's address in the current cluster map.
        parent: The directory that holds the run's checkpoints.
        write_model: Writes a snapshot's weights to the given path, as a model file.
        keep: The number of checkpoints to keep.
    """

    spec: RunSpec
    pool: ConnectionPool
    client: SnapshotClient
    run_address: Callable[[], str]
    parent: Path
    write_model: Callable[[Path, Snapshot], None]
    keep: int

    _ahead: int = field(default=MIN_STEPS_AHEAD, init=False)

    async def take_snapshot(self, rows: PinnedRows | None = None) -> Snapshot:
        """Take a snapshot into this process's memory, and pin any ``rows``; see `take_with`."""
        return Snapshot(*await self.take_with(partial(self.client.snapshot, rows=rows)), rows)

    async def take_with(self, take: SnapshotTaker[T]) -> tuple[dict[str, object], T]:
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
            The scheduler's state, and what ``take`` returned for it.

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
                    snapshot = await self._snapshot_now(reply, take)
                    if snapshot is not None:
                        return snapshot
                    inconsistent = True
                    # Pushes may still be in flight, or a worker may return to complete the step.
                    await asyncio.sleep(RETRY_DELAY)
                    continue
                assert reply.step is not None
                snapshot = await self._snapshot_at(reply.step, take)
                self._ahead = max(self._ahead // 2, MIN_STEPS_AHEAD)
                return snapshot
            except (RequestFailed, NotReady):
                if failed:
                    raise
                failed = True  # retry once: this process may have stalled for the whole timeout
                continue
            except _StateUnavailable:
                continue  # if training has ended, the next reply has the final state
            except (NonFinite, Quarantined, UnknownTable):
                raise  # there will be no later step
            except Rejected as error:
                log.debug("the snapshot at step %s was missed: %s", reply.step, error)
                self._ahead = min(self._ahead * 2, MAX_STEPS_AHEAD)
                continue
        if inconsistent:
            raise TryAgain(
                f"cannot checkpoint run {self.spec.name}: the last step reached only some shards, "
                "and no worker is left to repeat it; earlier checkpoints are kept"
            )
        raise TryAgain(
            f"run {self.spec.name} passed the snapshot's step {MAX_ATTEMPTS} times: try again"
        )

    async def _snapshot_at(self, step: int, take: SnapshotTaker[T]) -> tuple[dict[str, object], T]:
        """Return the scheduler's state and a snapshot of the table, both from the start of ``step``.

        This waits however long the run takes to reach the step. The shards normally reach it before the
        scheduler, so they are given only a limited time once the scheduler has reached it.
        """
        now, timeout = asyncio.get_running_loop().time, self.spec.recovery_timeout
        deadline = math.inf  # for the shards to reach the step; it does not limit the transfer

        async def scheduler_state() -> dict[str, object]:
            nonlocal deadline
            state = await self._scheduler_state_at(step)
            deadline = now() + 2 * timeout
            return state

        taking = take(step, overdue=lambda: now() > deadline)
        results: list[Any] = await gather_or_cancel([scheduler_state(), taking])
        return results[0], results[1]

    async def _snapshot_now(
        self, now: SnapshotAt, take: SnapshotTaker[T]
    ) -> tuple[dict[str, object], T] | None:
        """Take a snapshot of a run that is not advancing; return None if its slices' steps differ.

        In BSP, the shards may have committed steps that the last worker never reported. The
        scheduler is then told to count those steps.
        """
        assert now.state is not None
        # A deposed primary would lack pushes that the scheduler's state counts.
        await self.client.router.wait_for_chain_version(now.chain_version)
        table = await take(None)
        steps = {int(step) for step in table.versions[:, 1]}
        if now.step is None or steps == {now.step}:
            return now.state, table
        if len(steps) > 1 or min(steps) < now.step:
            return None
        updated = await self._request(
            TakeSnapshot(run=self.spec.name, ahead=self._ahead, committed=min(steps))
        )
        return (updated.state, table) if updated.state and {updated.step} == steps else None

    async def write(self, snapshot: Snapshot) -> Path:
        """Write a snapshot as a checkpoint, and return its directory.

        Raises:
            NotReady: The checkpoint cannot be written; earlier checkpoints are kept.
            RequestFailed: A shard has lost the snapshot's rows.
        """
        if snapshot.rows is not None:
            return await self._write_with_rows(snapshot, snapshot.rows)
        return await asyncio.get_running_loop().run_in_executor(None, self._write, snapshot)

    async def _write_with_rows(self, snapshot: Snapshot, rows: PinnedRows) -> Path:
        run = partial(asyncio.get_running_loop().run_in_executor, None)
        files = PartialCheckpoint(self.parent, self.spec, snapshot.run, snapshot.table)
        model, state = files.directory / MODEL_FILE, files.directory / STATE_FILE
        while True:
            try:
                if await run(files.begin, lambda path: self.write_model(path, snapshot)):
                    await write_rows(rows, self.spec.table, model, model, state)
                    await run(files.commit, self.keep)
                return files.final
            except WRITE_ERRORS as error:
                await run(files.make_room, error)
            except ParamserverError:
                await run(files.discard)
                raise

    async def restore(
        self, checkpoint: Checkpoint, table: TableState, rows: Sequence[RowSource]
    ) -> None:
        """Upload a checkpoint's table and rows, and resume the run from its state."""
        await self.client.restore(table, rows, timeout=self.spec.recovery_timeout)
        await self.resume(checkpoint, table.updates)

    async def resume(self, checkpoint: Checkpoint, updates: int) -> None:
        """Tell the scheduler to resume the run from the state that a checkpoint saved.

        The shards must already have the checkpoint's weights, whose update count is ``updates``.
        """
        resume = ResumeRun(run=self.spec.name, state=dict(checkpoint.run), updates=updates)
        await self.pool.request(self.run_address(), resume, timeout=self.spec.timeout)

    async def warm_start(self, weights: Floats, rows: Mapping[str, MappedRows]) -> None:
        """Start the run from the given weights (float32 [size]) and rows instead of random ones."""
        table = TableState.empty(self.spec.table)
        for array in table.arrays:
            array[...] = 0
        table.weights[...] = weights
        sources = warm_rows(self.spec.table, rows)
        await self.client.restore(table, sources, timeout=self.spec.recovery_timeout)
        fresh = Run(self.spec, 0.0).progress(0.0)
        resume = ResumeRun(run=self.spec.name, state=fresh, updates=0)
        await self.pool.request(self.run_address(), resume, timeout=self.spec.timeout)

    def _write(self, snapshot: Snapshot) -> Path:
        return write(
            self.parent,
            self.spec,
            snapshot.run,
            snapshot.table,
            lambda path: self.write_model(path, snapshot),
            keep=self.keep,
        )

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
                return await self.pool.request(self.run_address(), message, timeout=remaining)
            except (RequestFailed, NotReady, Unsupported):
                if deadline - loop.time() < 2 * RETRY_DELAY:
                    raise
                await asyncio.sleep(RETRY_DELAY)


class _StateUnavailable(ParamserverError):
    """The scheduler will never have a state for the snapshot's step."""

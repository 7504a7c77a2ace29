"""Takes checkpoints of a run while it trains: consistent snapshots, written off the event loop."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from paramserver.base.arrays import Floats
from paramserver.base.waiting import gather_or_cancel
from paramserver.checkpoint.files import Checkpoint, write
from paramserver.client.capture import CaptureClient, TableState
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
from paramserver.scheduler.run import Run
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.scheduler import AwaitSnapshot, ResumeRun, SnapshotAt, TakeSnapshot

log = logging.getLogger(__name__)

AHEAD = 4
"""Steps from now until a snapshot in bsp is taken, at first and at most."""
FURTHEST = 4096
ATTEMPTS = 12
PAUSE = 0.1


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A run as of one moment: the scheduler's state of it, and the table of its weights."""

    run: dict[str, object]
    table: TableState


class Checkpointer:
    """Takes snapshots of one run and writes them, one at a time.

    Args:
        spec: the run.
        links, client: how to reach the scheduler and the shards.
        run_address: returns the address of the scheduler in the present map.
        parent: the folder of the run's checkpoints.
        write_model: writes the weights of a snapshot to a path, as a model file.
        keep: the number of checkpoints that stay.
    """

    def __init__(
        self,
        spec: RunSpec,
        pool: ConnectionPool,
        client: CaptureClient,
        run_address: Callable[[], str],
        parent: Path,
        write_model: Callable[[Path, Snapshot], None],
        *,
        keep: int,
    ) -> None:
        self._spec = spec
        self._pool = pool
        self._client = client
        self._run_address = run_address
        self._parent = parent
        self._write_model = write_model
        self._keep = keep
        self._ahead = AHEAD

    def __repr__(self) -> str:
        return f"<Checkpointer of {self._spec.name} in {self._parent}>"

    async def take_snapshot(self) -> Snapshot:
        """Take a consistent snapshot without stopping the training.

        In bsp the scheduler and the shards each copy their state at the beginning of one step, a few
        steps ahead, however long those take. If that step has passed when the request comes, a
        later one is tried. If the run has ended, or has no workers, the state is that of now.

        Raises:
            NonFinite, Quarantined: the table takes no more updates.
            TryAgain: the step had passed each time, or the last step is not whole.
            RequestFailed, NotReady: the scheduler or a shard did not answer, or copies of it did not.
            UnknownTable: the run is not in the cluster.
        """
        torn = failed = False
        for _ in range(ATTEMPTS):
            try:
                reply = await self._ask(TakeSnapshot(run=self._spec.name, ahead=self._ahead))
                if reply.state is not None:
                    snapshot = await self._take_last(reply)
                    if snapshot is not None:
                        return snapshot
                    torn = True
                    await asyncio.sleep(PAUSE)  # pushes may be under way, or a worker may come back
                    continue
                assert reply.step is not None
                snapshot = await self._take_at(reply.step)
                self._ahead = max(self._ahead // 2, AHEAD)
                return snapshot
            except (RequestFailed, NotReady):
                if failed:
                    raise
                failed = True  # once more: this process may have stood still beyond the timeout
                continue
            except _Over:
                continue  # if training has ended, the next answer brings its last state
            except (NonFinite, Quarantined, UnknownTable):
                raise  # there will be no later step
            except Rejected as error:
                log.debug("the snapshot at step %s was missed: %s", reply.step, error)
                self._ahead = min(self._ahead * 2, FURTHEST)
                continue
        if torn:
            raise TryAgain(
                f"no checkpoint of run {self._spec.name} now: the last step reached some of its shards "
                "only, and there is no worker to repeat it; earlier checkpoints stay"
            )
        raise TryAgain(
            f"run {self._spec.name} was too fast for a checkpoint {ATTEMPTS} times: ask for one again"
        )

    async def _take_at(self, step: int) -> Snapshot:
        """Take the snapshot at the beginning of ``step``, however long it takes to begin.

        The scheduler begins it as soon as the shards hold all microbatches of the one before. If a shard dies
        then, and no worker is left to repeat them, the shards never do.
        """
        now, timeout = asyncio.get_running_loop().time, self._spec.recovery_timeout
        deadline = math.inf  # for the shards to reach the step; it does not limit the transfer

        async def scheduler_state() -> dict[str, object]:
            nonlocal deadline
            state = await self._state(step)
            deadline = now() + 2 * timeout
            return state

        capture = self._client.capture(step, timeout=timeout, overdue=lambda: now() > deadline)
        state, table = await gather_or_cancel([scheduler_state(), capture])
        assert isinstance(state, dict)
        assert isinstance(table, TableState)
        return Snapshot(state, table)

    async def _take_last(self, now: SnapshotAt) -> Snapshot | None:
        """Capture the table of a run that makes no more steps; None if its slices' steps differ.

        In bsp the shards may have closed the last step though its last worker was gone before it
        reported that. Then the scheduler is told.
        """
        assert now.state is not None
        await self._client.wait_for_chain_version(
            now.chain_version
        )  # a deposed primary lacks what the state counts
        table = await self._client.capture(None, timeout=self._spec.recovery_timeout)
        steps = {int(step) for step in table.versions[:, 1]}
        if now.step is None or steps == {now.step}:
            return Snapshot(now.state, table)
        if steps != {now.step + 1}:
            return None
        again = await self._ask(
            TakeSnapshot(run=self._spec.name, ahead=self._ahead, closed=now.step)
        )
        return Snapshot(again.state, table) if again.state and {again.step} == steps else None

    async def write(self, snapshot: Snapshot) -> Path:
        """Write a snapshot as a checkpoint; return its folder.

        Raises:
            NotReady: it cannot be written; earlier checkpoints stay.
        """
        return await asyncio.get_running_loop().run_in_executor(None, self._write, snapshot)

    async def restore(self, checkpoint: Checkpoint, table: TableState) -> None:
        """Restore a checkpoint's weights and state on the cluster, and let the run go on from it."""
        await self._client.restore(table, timeout=self._spec.recovery_timeout)
        go_on = ResumeRun(run=self._spec.name, state=dict(checkpoint.run), updates=table.updates)
        await self._pool.request(self._run_address(), go_on, timeout=self._spec.timeout)

    async def warm_start(self, weights: Floats) -> None:
        """Begin a run with weights that the driver brings, in place of random ones."""
        table = TableState.empty(self._spec.table.size, self._spec.table.optimizer.name)
        for array in table.arrays:
            array[...] = 0
        table.weights[...] = weights
        await self._client.restore(table, timeout=self._spec.recovery_timeout)
        fresh = Run(self._spec, 0.0).progress(0.0)
        go_on = ResumeRun(run=self._spec.name, state=fresh, updates=0)
        await self._pool.request(self._run_address(), go_on, timeout=self._spec.timeout)

    def _write(self, snapshot: Snapshot) -> Path:
        return write(
            self._parent,
            self._spec,
            snapshot.run,
            snapshot.table,
            lambda path: self._write_model(path, snapshot),
            keep=self._keep,
        )

    async def _state(self, step: int) -> dict[str, object]:
        """Wait for the scheduler's state as of ``step``, as long as the scheduler answers."""
        while True:
            answer = await self._ask(AwaitSnapshot(run=self._spec.name, step=step))
            if answer.state is not None:
                return answer.state
            if answer.unavailable:
                raise _Over(f"there is no state as of step {step}")

    async def _ask(self, message: TakeSnapshot | AwaitSnapshot) -> SnapshotAt:
        """Ask the scheduler, and again within the timeout if it fails or another one takes over."""
        loop = asyncio.get_running_loop()
        until = loop.time() + self._spec.timeout
        while True:
            left = until - loop.time()
            try:
                return await self._pool.request(self._run_address(), message, timeout=left)
            except (RequestFailed, NotReady, Unsupported):
                if until - loop.time() < 2 * PAUSE:
                    raise
                await asyncio.sleep(PAUSE)


class _Over(ParamserverError):
    """The scheduler will have no state as of the step of the snapshot."""

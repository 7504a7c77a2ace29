"""The driver's side of a run's checkpoints: it writes them, restores them, and exports models.

If the run's directory lies in the cluster's storage, the shards write and read the slices themselves,
in parallel. Otherwise the same files pass through the driver; see
`paramserver.checkpoint.slices.relay`. If a shard cannot use the storage, its files pass through the
driver too, so a lost mount on one machine does not stop the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from paramserver.base import Floats
from paramserver.checkpoint.calls import THREADS, StorageCalls
from paramserver.checkpoint.log import MIN_KEPT
from paramserver.checkpoint.manifest import Manifest, SavedRun
from paramserver.checkpoint.messages import (
    Increment,
    LoadSlices,
    PendingFile,
    RelayFile,
    SliceFile,
    StoragePath,
    StoredSlice,
    TransferStatus,
    WriteSlices,
)
from paramserver.checkpoint.rows import MappedRows
from paramserver.checkpoint.runs import chains
from paramserver.checkpoint.runs.export import ModelExport
from paramserver.checkpoint.runs.optimizer_state import OptimizerState
from paramserver.checkpoint.runs.reslicing import ReslicedCheckpoint
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import Checkpoint, attempt_and_step, folder_name, step_of
from paramserver.checkpoint.runs.snapshots import RunSnapshots, Snapshot
from paramserver.checkpoint.runs.warm_start import WarmStart
from paramserver.checkpoint.slices.files import FolderFiles
from paramserver.checkpoint.slices.relay import follow_transfer
from paramserver.checkpoint.storage.directory import Content, Directory
from paramserver.client import Deadline, GroupCall, Router
from paramserver.config import RunSpec
from paramserver.errors import (
    BadCheckpoint,
    BadMessage,
    NotReady,
    OutOfMemory,
    ParamserverError,
    StorageFailed,
    StorageFull,
)
from paramserver.scheduler import new_run, read_progress
from paramserver.scheduler.messages import ResumeRun

_OPERATOR_KEYS = ("learning_rate", "batch_size", "disabled")
"""The keys of the scheduler's state that an operator can change while a run is paused."""
_Write = Callable[[int, int, Sequence[Content]], Awaitable[None]]
_Read = Callable[[int, int, SliceFile], Awaitable[bytes]]


class Checkpointer:
    """Writes and restores the checkpoints of one attempt of a run. Call `close` when it has ended.

    Args:
        spec: The attempt's specification.
        router: Reaches the primaries of the run's table, if it has one.
        scheduler: Returns the scheduler's address in the current cluster map.
        scratch: A local directory for temporary files.

    Attributes:
        snapshots: Pins the run's slices.
        relays_next: True if the shards have failed to write a checkpoint, so the files of the next
            checkpoint will pass through the driver.
    """

    def __init__(
        self, spec: RunSpec, router: Router, scheduler: Callable[[], str], scratch: Path
    ) -> None:
        self._spec = spec
        self._router = router
        self._scheduler = scheduler
        self._scratch = scratch
        self.snapshots = RunSnapshots(spec, router, scheduler)
        self._calls = StorageCalls(None, spec.recovery_timeout)
        self._slots = asyncio.Semaphore(THREADS)  # limits the files in this process's memory
        self._tries = itertools.count(1)
        self._named: Checkpoint | None = None  # the checkpoint that the user chose to resume from
        self._last_folder: str | None = None  # of the last try, if it was committed
        self._has_two_chains = False
        self.relays_next = False

    def close(self) -> None:
        """Shut down the threads that access the storage.

        Call this when the attempt has ended.
        """
        self._calls.close()

    async def save(
        self,
        log: RunLog,
        opaque_files: Callable[[Mapping[str, object]], Awaitable[Sequence[Path]]],
        check: Callable[[Checkpoint], Awaitable[None]],
        *,
        keep: int,
        training: bool = False,
        script_step: int | None = None,
    ) -> Checkpoint:
        """Try once to take a checkpoint. If nothing has changed, the last checkpoint is returned.

        Args:
            log: Where to commit the checkpoint.
            opaque_files: Returns further files for the checkpoint, given the scheduler's state.
            check: Called just before the commit. It can raise an error to prevent the commit.
            keep: The number of checkpoints to keep. If the disk is full, only `MIN_KEPT` stay.
            training: False if the run has ended. The shards then reserve no memory for updates during
                the checkpoint.
            script_step: In a script's run, the step at which the state in ``opaque_files`` was saved.

        Raises:
            StorageFailed: The directory is full or unavailable.
            LockLost: Another driver has taken over.
            ParamserverError: See `RunSnapshots.take`. A failover of a primary also makes this call
                fail.
        """
        run = self._calls.run
        spec = self._spec
        checkpoints = log.checkpoints
        started = time.time()
        position, previous = await run(log.take_over)
        has_rows = spec.table is not None and bool(spec.table.rows)
        folders: list[str] = []
        try:
            async with self.snapshots.session(reserve=training) as pin:
                snapshot: Snapshot | None
                if script_step is None:
                    state, snapshot = await self.snapshots.take(pin)
                else:
                    state, snapshot = await self.snapshots.take_after(script_step, pin)
                moment = spec.attempt, step_of(state)
                if training and previous and previous.owner == log.owner:
                    last = Checkpoint.of(checkpoints, previous)
                    same_settings = all(
                        last.run.get(key) == state.get(key) for key in _OPERATOR_KEYS
                    )
                    is_same = same_settings and attempt_and_step(previous.folder) == moment
                    if is_same:
                        log.newest = previous
                        return last
                files = await opaque_files(state)
                writer = f"{log.owner}{next(self._tries):x}"
                folders.append(folder_name(position, *moment, writer))
                parent = previous if previous and previous.folder == self._last_folder else None
                self._last_folder = None
                increment = None
                if parent is None:
                    await self._collect(log, keep)  # frees the room that a failed try's files take
                elif has_rows and (training or script_step is not None):
                    increment = self._plan_increment(parent)
                path = None if self.relays_next else _path_of(checkpoints.directory)
                self.relays_next = bool(path and snapshot)  # in case the shards' storage fails
                write = FolderFiles(self._calls, checkpoints, folders[0]).write
                slices = (
                    await self._write(snapshot, folders[0], path, write, increment)
                    if snapshot
                    else []
                )
            chain: tuple[str, ...] = ()
            if parent and increment:
                slices, chain = chains.extend(parent, slices)
            manifest = Manifest(
                table=spec.table_name,
                spec=spec.table,
                owner=log.owner,
                time=started,
                shards=len(snapshot.primaries.replicas) if snapshot else 0,
                folder=folders[0],
                slices=tuple(slices),
                opaque={
                    file.name: await run(log.write_file, folders[0], file, size=file.stat().st_size)
                    for file in files
                },
                run=SavedRun(spec=spec, progress=read_progress(state, spec)),
                chain=chain,
            )
            await check(Checkpoint.of(checkpoints, manifest))
        except ParamserverError as error:
            with contextlib.suppress(ParamserverError):
                await run(checkpoints.abandon, folders)
            # An outage is no reason to delete checkpoints.
            if isinstance(error, StorageFull):
                await self._collect(log, MIN_KEPT)
            raise
        await run(log.commit, position, manifest)
        self._last_folder = manifest.folder
        self.relays_next = False
        if self._named is not None:
            await run(log.supersede_after, self._named)
        await self._collect(log, keep)
        return Checkpoint.of(checkpoints, manifest)

    def _plan_increment(self, parent: Manifest) -> Increment | None:
        """Return the `Increment` for the checkpoint after ``parent``, or None for a full copy.

        A checkpoint is incremental only if an older, independent checkpoint exists to fall back to.
        """
        if self._has_two_chains and chains.can_extend(parent):
            return Increment(parent.folder, tuple(len(one.files) - 1 for one in parent.slices))
        return None

    async def _collect(self, log: RunLog, keep: int) -> None:
        self._has_two_chains = False
        with contextlib.suppress(ParamserverError):  # the next checkpoint tries again
            self._has_two_chains = await self._calls.run(log.collect, keep)

    async def _write(
        self,
        snapshot: Snapshot,
        folder: str,
        path: StoragePath | None,
        write: _Write,
        increment: Increment | None = None,
    ) -> list[StoredSlice]:
        """Have the primaries write a snapshot, and pass the files that they send to ``write``."""
        spec = self._spec
        router = self._router

        async def relay(address: str, file: PendingFile) -> None:
            async with self._slots:
                content = bytearray(file.size)
                await router.pool.request(
                    address,
                    RelayFile(spec.table_name, snapshot.id, file),
                    timeout=spec.timeout,
                    into=[memoryview(content)],
                    on_progress=router.record_progress,
                )
                await write(file.slice, file.number, [content])
                router.record_progress(file.size)

        message = WriteSlices(
            spec.table_name, snapshot.id, folder, snapshot.target, path=path, increment=increment
        )
        slices = await snapshot.primaries.write(message, relay)
        if [(one.updates, one.step) for one in slices] != snapshot.versions:
            raise NotReady(f"the shards of run {spec.name} wrote other versions than they pinned")
        return slices

    def new_export(self) -> ModelExport:
        """Return a `ModelExport` that collects the weights of a snapshot or of a checkpoint."""
        assert self._spec.table is not None
        return ModelExport(self._spec.table, self._scratch, self._calls)

    async def export_snapshot(self, snapshot: Snapshot, export: ModelExport) -> None:
        """Download the weights of a snapshot that was pinned for an export."""
        export.slices = await self._write(snapshot, snapshot.id, None, export.write)

    async def restore(self, checkpoint: Checkpoint) -> None:
        """Have the shards load a checkpoint, and resume the run from its state.

        Raises:
            BadCheckpoint: The driver has found a file missing or corrupt.
            RequestFailed, NotReady: A shard or the directory is unavailable.
            ShardFull: The rows exceed ``cluster.shard_memory``.
        """
        folder = checkpoint.manifest.folder
        slices = checkpoint.manifest.slices
        chain = checkpoint.manifest.chain
        read = FolderFiles(self._calls, checkpoint.log, folder, chain).read
        self._named = checkpoint if checkpoint.is_named else None
        table = self._spec.table
        if table is not None and table.bounds != checkpoint.manifest.table_spec().bounds:
            resliced = ReslicedCheckpoint(checkpoint, table)
            await self._load(resliced.slices, folder, None, partial(self._calls.run, resliced.read))
        elif slices:
            await self._load(slices, folder, _path_of(checkpoint.log.directory), read, chain)
        await self._resume(checkpoint.run, max((one.updates for one in slices), default=0))

    async def warm_start(
        self, weights: Floats, rows: Mapping[str, MappedRows], state: OptimizerState | None
    ) -> None:
        """Load a trained model into the shards, and start the run from it.

        ``weights`` is float32 [size], and ``rows`` has the sparse tables by name. ``state`` is the
        optimizer state to continue with, or None to start it afresh.
        """
        assert self._spec.table is not None
        state = state or OptimizerState()
        start = await self._calls.run(WarmStart, self._spec.table, weights, rows, state)
        await self._load(start.slices, "model", None, partial(self._calls.run, start.read))
        await self._resume(new_run(self._spec, 0.0).progress(0.0), 0)

    async def _resume(self, state: Mapping[str, object], updates: int) -> None:
        message = ResumeRun(run=self._spec.name, state=dict(state), updates=updates)
        await self._router.pool.request(self._scheduler(), message, timeout=self._spec.timeout)

    async def _load(
        self,
        slices: Sequence[StoredSlice],
        folder: str,
        path: StoragePath | None,
        read: _Read,
        chain: tuple[str, ...] = (),
    ) -> None:
        """Have the primaries load ``slices``, and wait for as long as they make progress."""
        spec = self._spec
        failed = set[tuple[int, ...]]()
        table = spec.table_name
        transfer = f"load-{spec.attempt}"

        async def send(call: GroupCall) -> None:
            indices = call.group.indices
            stored = [slices[index] for index in indices]

            async def poll(known: list[PendingFile]) -> TransferStatus:
                nonlocal path
                message = LoadSlices(
                    table, transfer, folder, call.group.refs, stored, path, tuple(known), chain
                )
                try:
                    status = await call.request(message, timeout=spec.timeout)
                except BadCheckpoint, StorageFailed:
                    if message.path is None:
                        raise
                    # Only the driver's own read can tell damage from a fault of that shard's mount.
                    path = None
                    return TransferStatus(None, [])
                if indices not in failed:  # or a slow failure would be retried forever
                    call.retry.restart()
                return status

            async def relay(file: PendingFile) -> None:
                if file.slice not in indices or file.number >= len(slices[file.slice].files):
                    raise BadMessage(
                        f"{call.group.member.name} asked for a file that does not exist"
                    )
                async with self._slots:
                    content = await read(*file[:2], slices[file.slice].files[file.number])
                    message = RelayFile(table, transfer, file)
                    await call.request(message, [memoryview(content)], timeout=spec.timeout)

            try:
                await follow_transfer(poll, relay)
            except StorageFailed, OutOfMemory:
                failed.add(indices)
                raise

        await self._router.send_to_all(send, Deadline(spec.recovery_timeout))


def _path_of(directory: Directory) -> StoragePath | None:
    return StoragePath(directory.identity, directory.prefix) if directory.identity else None

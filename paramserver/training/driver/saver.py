"""Write a run's checkpoints, its best model and its final model."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import shutil
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.base import MIN_RETRY_DELAY, Floats, PauseAwareClock, cancel_and_wait
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    MODEL_FILE,
    STORED_SUFFIX,
    Checkpoint,
    Checkpointer,
    PinnedRows,
    Snapshot,
    SnapshotClient,
    StoredSlices,
    TableState,
    attempt_and_step,
    checkpoint_name,
    dense_part,
    list_checkpoints,
    load,
    step_of,
    write,
    write_rows,
)
from paramserver.client import PulledTable
from paramserver.config import RunSpec
from paramserver.errors import (
    BadCheckpoint,
    Moved,
    NotReady,
    ParamserverError,
    Rejected,
    RequestFailed,
    StorageFailed,
    TryAgain,
    UnknownTable,
    Unsupported,
)
from paramserver.scheduler.messages import BestModelSaved, BestWeights, CheckpointDone
from paramserver.training.context import PeerContext, run_router
from paramserver.training.driver import best_model
from paramserver.training.driver.best_model import BEST_FILE
from paramserver.training.driver.directory import run_directory
from paramserver.training.driver.plan import Plan, needs_storage
from paramserver.training.driver.stored_checkpoints import StoredCheckpoints
from paramserver.training.result import RESULT_FILE, Result
from paramserver.training.task import MAX_PROBED_PARAMETERS, RunSolver, SparseTask, Task
from paramserver.training.worker.rows import RowCall, RowFetcher

log = logging.getLogger(__name__)

MAX_FINAL_READS = 10
"""How often the driver tries to read the final rows. Each failure of a shard restarts the read."""
MAX_STORE_TRIES = 3
"""How often a checkpoint in the storage is tried. Each failover of a primary aborts a try."""


class RunSaver:
    """The only writer of model files and checkpoints during one attempt of a run.

    On a cluster with storage, the shards write the slices of periodic checkpoints. All others are
    portable: they pass through this process, and the run's directory has the whole of them.

    Args:
        plan: The run's task, checkpoint settings and starting point.
        spec: The attempt's specification.
        peer: The driver's peer.
        output: The run's directory.
        solver: The run's batch optimizer, if it has one.
    """

    def __init__(
        self,
        plan: Plan[Task],
        spec: RunSpec,
        peer: PeerContext,
        output: Path,
        solver: RunSolver | None,
    ) -> None:
        self._plan, self._spec, self._peer, self._output = plan, spec, peer, output
        self._solver = solver
        self._resume, self._weights = plan.resume, plan.weights
        self._loop = asyncio.get_running_loop()
        self._client = SnapshotClient(run_router(peer, spec), peer.me)
        self._checkpointer = Checkpointer(
            spec,
            peer.pool,
            self._client,
            self._scheduler,
            output / CHECKPOINTS_DIR,
            self._write_checkpoint_files,
            keep=plan.keep_checkpoints,
        )
        resumed = plan.resume.checkpoint.stored if plan.resume is not None else None
        self._storage = StoredCheckpoints(spec, peer, resumed)
        self._best_pass: int | None = None
        self._saving: asyncio.Task[None] | None = None
        self._saved_at = self._loop.time()

    def _scheduler(self) -> str:
        return self._peer.runs.address(self._spec.name)

    def _pin_rows(self) -> contextlib.AbstractAsyncContextManager[PinnedRows | None]:
        return self._client.pin_rows() if self._spec.table.rows else contextlib.nullcontext()

    async def restore(self, *, initializing: bool) -> None:
        """Upload the attempt's starting weights or checkpoint if the run is ``initializing``.

        The run's directory keeps the previous attempt's result until this has succeeded.
        """
        if self._weights is not None and initializing:
            await self._checkpointer.warm_start(self._weights, self._plan.rows)
            self._weights = None
        if self._resume is None:
            return
        checkpoint = self._resume.checkpoint
        if initializing and isinstance(self._resume.table, StoredSlices):
            await self._load(checkpoint, self._resume.table)
        elif initializing and isinstance(self._resume.table, TableState):
            await self._checkpointer.restore(checkpoint, self._resume.table, self._resume.rows)
        self._resume = None
        self._saved_at = self._loop.time()
        (self._output / RESULT_FILE).unlink(missing_ok=True)
        paths = run_directory("", checkpoint), self._output
        await self._loop.run_in_executor(None, best_model.restore_best, checkpoint, *paths)

    async def _load(self, checkpoint: Checkpoint, stored: StoredSlices) -> None:
        """Have the shards load a checkpoint from the storage, and resume the run from it."""
        try:
            await self._storage.load(stored)
        except Unsupported:
            raise needs_storage(checkpoint) from None
        except BadCheckpoint as error:
            raise BadCheckpoint(
                f"checkpoint {checkpoint.directory}: {error}: check that the cluster has the storage "
                "that it was written to, or resume from another checkpoint"
            ) from None
        await self._checkpointer.resume(checkpoint, stored.updates)

    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Start checkpoint ``number`` in ``group`` if it is due or requested, and none is in progress.

        With a solver, the checkpoint is deferred until its next iteration ends.
        """
        if self._saving is not None and not self._saving.done():
            return
        if not requested and self._loop.time() - self._saved_at < self._plan.checkpoint_interval:
            return
        if self._solver is not None:
            self._solver.checkpoint_next(lambda: self._save(number, portable=True))
        else:
            # A user who requests a checkpoint, or whose output is a URL, wants to use the checkpoint
            # outside this cluster, so it must not depend on the cluster's storage.
            portable = requested or self._plan.url is not None or not self._storage.available
            self._saving = group.create_task(self._save(number, portable=portable))

    async def _save(self, number: int, *, portable: bool) -> None:
        """Write a checkpoint while training continues, and report the outcome to the scheduler."""
        directory, error = await self.checkpoint(portable=portable)
        self._saved_at = self._loop.time()
        path = str(directory.absolute()) if directory is not None else None
        done = CheckpointDone(self._spec.name, number, path, error)
        try:
            await self._peer.pool.request(self._scheduler(), done, timeout=self._spec.timeout)
        except ParamserverError as failure:
            log.debug("could not report the checkpoint to the scheduler: %s", failure)

    async def checkpoint(self, *, portable: bool = True) -> tuple[Path | None, str | None]:
        """Write a checkpoint, unless the weights have diverged.

        Args:
            portable: False to have the shards write the slices to the storage.

        Returns:
            The checkpoint's directory and None, or None and the reason for the failure.
        """
        try:
            if not portable:
                return await self._store_and_collect(), None
            async with self._pin_rows() as rows:
                snapshot = await self._snapshot(rows)
                await self._check_divergence(snapshot.table.weights)
                return await self._checkpointer.write(snapshot), None
        except ParamserverError as error:
            log.warning("checkpoint skipped: %s", error)
            return None, str(error)

    async def _check_divergence(self, weights: Floats) -> None:
        if await self._has_diverged(weights):
            raise TryAgain("the loss has exploded; keeping the earlier checkpoints")

    async def _has_diverged(self, weights: Floats) -> bool:
        task, table = self._plan.task, self._spec.table
        if not table.rows or not isinstance(task, SparseTask):
            return await self._loop.run_in_executor(None, task.has_diverged, weights)
        rows, call = RowFetcher(table, self._client), RowCall(None, training=False)
        return await rows.serve(call, partial(task.has_diverged_with_rows, weights, rows), None)

    async def _store_and_collect(self) -> Path:
        """Write a checkpoint to the storage, and delete obsolete checkpoints and failed tries."""
        tries = 0
        while True:
            tries, revision = tries + 1, self._peer.view.map.revision
            try:
                directory = await self._store()
            except ParamserverError as error:
                is_full = isinstance(error, StorageFailed)
                await self._collect(make_room=is_full)
                may_pass = isinstance(error, RequestFailed | NotReady | Moved) and not is_full
                if not may_pass or tries == MAX_STORE_TRIES:
                    raise
                await self._peer.maps.wait_for_newer(revision, self._spec.timeout)
            else:
                await self._collect()
                return directory

    async def _store(self) -> Path:
        """Have the shards write a snapshot, and commit it with the scheduler's state."""
        spec, parent = self._spec, self._output / CHECKPOINTS_DIR
        async with self._storage.session():
            await self._pin_best(None)
            run, pinned = await self._checkpointer.take_with(self._storage.pin)
            await self._pin_best(_best_validation(run))
            for stored in (False, True):  # a run that has not advanced is not written again
                name = checkpoint_name(spec.name, spec.attempt, step_of(run), stored=stored)
                if (parent / name).exists():
                    (self._output / best_model.PINNED_FILE).unlink(missing_ok=True)
                    return parent / name
            slices = await self._storage.write(pinned, step_of(run))
        if spec.table.size <= MAX_PROBED_PARAMETERS:
            await self._check_divergence(await self._storage.read_weights(slices))

        def write_files(path: Path) -> None:
            path.write_bytes(self._plan.model_info())
            self._link_best(run, path.parent)

        commit = partial(write, keep=self._plan.keep_checkpoints)
        try:
            return await self._loop.run_in_executor(
                None, commit, parent, spec, run, slices, write_files
            )
        finally:
            if (parent / name).exists():  # also after an error that followed the rename
                self._storage.keep(slices)

    async def _collect(self, *, make_room: bool = False) -> None:
        """Delete the slices in the storage that no checkpoint refers to.

        With ``make_room``, first delete all stored checkpoints except the newest.
        """
        with contextlib.suppress(OSError, ParamserverError):  # the next checkpoint tries again
            saved = list_checkpoints(self._output / CHECKPOINTS_DIR)
            current = [one for one in saved if attempt_and_step(one)[0] == self._spec.attempt]
            if make_room and current:
                await self._remove_stored(saved[1:])
            keep = [one.name for one in saved if one.suffix == STORED_SUFFIX and one.exists()]
            step = attempt_and_step(current[0])[1] if current else 0
            await self._storage.collect(step, [*keep, *self._plan.inheritable()])

    async def release_storage(self, checkpoint: Path) -> None:
        """Delete the run's checkpoints in the storage, now that the portable ``checkpoint`` exists.

        They are kept if the weights in ``checkpoint`` have diverged.
        """
        if self._plan.tenure or not self._storage.available:
            return  # the shard that hosts a detached run does it, when the checkpoint is stored
        try:
            saved = list_checkpoints(checkpoint.parent)
            stored = [one for one in saved if one.suffix == STORED_SUFFIX]
            if stored and self._spec.table.size <= MAX_PROBED_PARAMETERS:
                # A run that is stopped gets its checkpoint, even if it is stopped for diverging.
                model = checkpoint / MODEL_FILE
                weights = await self._loop.run_in_executor(None, self._plan.task.load, model)
                if await self._has_diverged(weights):
                    log.warning("the loss has exploded: keeping the checkpoint %s", stored[0])
                    return
            await self._remove_stored(stored)
            await self._storage.collect(attempt_and_step(checkpoint)[1] + 1, ())
        except (OSError, ParamserverError) as error:
            log.warning("the run's old checkpoints remain in the storage: %s", error)

    async def _remove_stored(self, checkpoints: list[Path]) -> None:
        for directory in checkpoints:
            if directory.suffix == STORED_SUFFIX:
                await self._loop.run_in_executor(None, shutil.rmtree, directory)

    async def _snapshot(self, rows: PinnedRows | None) -> Snapshot:
        """Take a snapshot of the run's table and scheduler state for a checkpoint.

        If a solver was interrupted, its best weights replace the table's weights in the snapshot.
        """
        await self._pin_best(None)
        snapshot = await self._checkpointer.take_snapshot(rows)
        await self._pin_best(_best_validation(snapshot.run))
        if self._solver is not None and self._solver.weights is not None:
            snapshot.table.weights[:] = self._solver.weights
        return snapshot

    async def _pin_best(self, validation: object) -> None:
        try:
            await self._loop.run_in_executor(None, best_model.pin_best, self._output, validation)
        except (OSError, NotReady) as error:
            log.debug("could not pin the best model for the checkpoint: %s", error)

    async def save_best(self, best: BestWeights) -> None:
        """Write the weights of the best validation so far. The scheduler pauses training meanwhile."""
        pass_id, step, validation = best
        if pass_id == self._best_pass:
            return
        metadata = {best_model.VALIDATION_KEY: json.dumps(validation)}
        reporting = asyncio.create_task(self._report_download(pass_id))
        try:
            async with self._pin_rows() as rows:
                if (weights := await self._pull_best(step, rows)) is None:
                    return
                try:
                    await self._write_model(self._output / BEST_FILE, weights, rows, metadata)
                except NotReady as error:
                    log.warning("best model not saved: %s", error)
        finally:
            await cancel_and_wait(reporting)
        saved = BestModelSaved(self._spec.name, pass_id)
        await self._peer.pool.request(self._scheduler(), saved, timeout=self._spec.timeout)
        self._best_pass = pass_id

    async def _pull_best(self, step: int | None, rows: PinnedRows | None) -> Floats | None:
        """Pull the weights of ``step`` in order to save them as the best model.

        If ``rows`` is given, the sparse tables are pinned at the same step. Return None if training has
        already moved past that step.
        """
        if rows is None:
            table = PulledTable(self._spec.table)
            if not await self._client.pull_into(table, step=step, timeout=self._spec.timeout):
                return None
            if step is None or table.is_at_step(step):
                return table.weights
        else:
            try:
                return (await self._client.snapshot(step, overdue=lambda: True, rows=rows)).weights
            except UnknownTable:
                raise
            except Rejected as error:
                log.debug("cannot take a snapshot of step %s: %s", step, error)
        log.warning("best model not saved: training continued before it was pulled")
        return None

    async def _write_model(
        self, path: Path, weights: Floats, rows: PinnedRows | None, metadata: Mapping[str, str]
    ) -> None:
        """Write a model file atomically; raises like `write_rows`."""
        save = self._plan.task.save
        if rows is None:
            await self._loop.run_in_executor(None, save, path, weights, metadata)
            return
        with dense_part(path) as dense:
            await self._loop.run_in_executor(None, save, dense, weights, metadata)
            await write_rows(rows, self._spec.table, dense, path)

    async def _report_download(self, pass_id: int) -> None:
        """Ask the scheduler to keep training paused for as long as a slow download progresses."""
        pool, message = self._peer.pool, BestModelSaved(self._spec.name, pass_id, in_progress=True)
        # Rows take long enough for a failover to interrupt them, and for their file to sync slowly.
        patience = self._spec.recovery_timeout if self._spec.table.rows else 0.0
        progressed = self._loop.time()
        while True:
            before = self._client.router.transferred
            await asyncio.sleep(self._spec.heartbeat_interval)
            now = self._loop.time()
            progressed = now if self._client.router.transferred > before else progressed
            if now - progressed <= patience:
                with contextlib.suppress(ParamserverError):
                    await pool.request(self._scheduler(), message, timeout=self._spec.timeout)

    async def save_final(self, result: Result, timeout: Callable[[], float]) -> None:
        """Write the final weights as the run's model and as a checkpoint.

        Args:
            result: Receives the paths of both, and the number of steps that they include.
            timeout: Returns how many seconds to keep retrying unreachable peers; it may shrink.

        Raises:
            TryAgain: The peers stayed unreachable.
        """
        for remaining in reversed(range(MAX_FINAL_READS)):
            async with self._pin_rows() as rows:
                snapshot = await self._final_snapshot(rows, timeout)
                # The shards may have committed steps that the last worker did not live to report.
                counts: Any = snapshot.run
                result.steps, result.examples = counts["steps"], counts["examples"]
                result.epochs = counts["epochs_done"]
                try:
                    await self._write_final(result, snapshot)
                    return
                except RequestFailed as error:
                    if not remaining:
                        raise TryAgain(f"the run's final rows are unreachable: {error}") from error
                    log.warning("reading the run's final rows again: %s", error)

    async def _final_snapshot(
        self, rows: PinnedRows | None, timeout: Callable[[], float]
    ) -> Snapshot:
        started, warned = self._loop.time(), False
        clock = PauseAwareClock(started, 2 * self._spec.timeout)
        while True:
            try:
                return await self._snapshot(rows)
            except (RequestFailed, NotReady) as error:
                if clock.read(self._loop.time()) - started >= timeout():
                    raise TryAgain(f"the run's final weights are unreachable: {error}") from error
                if not warned:
                    log.warning("waiting for the run's final weights: %s", error)
                warned = True
                await asyncio.sleep(MIN_RETRY_DELAY)

    async def _write_final(self, result: Result, snapshot: Snapshot) -> None:
        """Write the model and the checkpoint. A nearly full disk may have room for one of the two."""
        path, weights, rows = self._output / MODEL_FILE, snapshot.table.weights, snapshot.rows
        if rows is None:
            try:
                await self._write_model(path, weights, None, {})
                result.model_file = str(path)
            finally:
                result.checkpoint = str(await self._checkpointer.write(snapshot))
            return
        try:  # the checkpoint's model is the same file, so the rows are read only once
            checkpoint = await self._checkpointer.write(snapshot)
        except NotReady:
            await self._write_model(path, weights, rows, {})
            result.model_file = str(path)
            raise
        result.checkpoint = str(checkpoint)
        await self._loop.run_in_executor(None, best_model.replace, checkpoint / MODEL_FILE, path)
        result.model_file = str(path)

    async def save_fallback(self, result: Result) -> str | None:
        """Choose the model of a run that has diverged.

        This is the best model if there is one, and otherwise the model of the last checkpoint.

        Returns:
            A description of the model that was chosen; None if there is neither.
        """
        source, model = self._output / BEST_FILE, self._output / MODEL_FILE
        if (validation := best_model.read_validation(source)) is not None:
            description = f"the best model, from epoch {validation['epoch']}"
        else:
            resume = self._plan.resume
            saved = list_checkpoints(
                self._output / CHECKPOINTS_DIR, resume.attempt if resume else 0
            )
            if resume is not None:
                saved.append(resume.checkpoint.directory)
            if not saved:
                return None
            source, description = saved[0] / MODEL_FILE, "the model of the last checkpoint"
        model.unlink(missing_ok=True)  # it may be a hard link to another model
        if source.parent.suffix == STORED_SUFFIX and source.name == MODEL_FILE:
            if not await self._export(source.parent, model):
                return f"the checkpoint {source.parent}"
        else:
            best_model.link(source, model)
        result.model_file = str(model)
        return description

    async def _export(self, checkpoint: Path, model: Path) -> bool:
        """Write the weights of a checkpoint in the storage as a model file; return True if done."""
        try:
            stored = (await self._loop.run_in_executor(None, load, checkpoint)).stored
            if stored is None or self._spec.table.rows:
                return False
            weights = await self._storage.read_weights(stored)
            await self._loop.run_in_executor(None, self._plan.task.save, model, weights, {})
        except ParamserverError as error:
            log.warning("could not read the model of the last checkpoint: %s", error)
            return False
        return True

    def _write_checkpoint_files(self, path: Path, snapshot: Snapshot) -> None:
        """Write a checkpoint's model file, and beside it the best model and the solver's state."""
        self._plan.task.save(path, snapshot.table.weights, {})
        self._link_best(snapshot.run, path.parent)
        if self._solver is not None:
            self._solver.write_state(path.parent)

    def _link_best(self, run: Mapping[str, object], checkpoint: Path) -> None:
        best_model.link_best(_best_validation(run), self._output, checkpoint / BEST_FILE)
        with contextlib.suppress(OSError):
            (self._output / best_model.PINNED_FILE).unlink()


def _best_validation(run: Mapping[str, object]) -> object:
    early_stopping: Any = run["early_stopping"]
    return early_stopping["best"]

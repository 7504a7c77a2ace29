"""Decides when a run is checkpointed, and writes its best model and its final model."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import math
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from paramserver.base import (
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    Floats,
    PauseAwareClock,
    cancel_and_wait,
    write_atomic,
)
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    MODEL_INFO_FILE,
    Checkpoint,
    Checkpointer,
    ModelExport,
    RunLog,
    Version,
    open_log,
)
from paramserver.client import PulledTable, TableClient
from paramserver.config import RunSpec
from paramserver.errors import (
    BadCheckpoint,
    LockLost,
    Moved,
    NotReady,
    ParamserverError,
    Rejected,
    RequestFailed,
    StorageFailed,
    TryAgain,
    UnknownTable,
)
from paramserver.scheduler.messages import BestModelSaved, BestWeights, CheckpointDone
from paramserver.training.context import PeerContext, run_router
from paramserver.training.driver import best_model
from paramserver.training.driver.plan import Plan
from paramserver.training.result import RESULT_FILE, Result
from paramserver.training.task import MAX_PROBED_PARAMETERS, RunSolver, SparseTask, Task
from paramserver.training.worker.rows import RowCall, RowFetcher

log = logging.getLogger(__name__)

T = TypeVar("T")

MAX_TRIES = 3
"""How often a checkpoint is tried while the run trains. Each failover of a primary aborts a try."""
MAX_FINAL_TRANSFERS = 10
"""How often the driver starts to transfer the final weights, even if it has no time left to wait."""
_TRANSIENT = (RequestFailed, NotReady, Moved)


class RunSaver:
    """The only writer of model files and checkpoints during one attempt of a run.

    Call `close` when the attempt has ended.

    Args:
        plan: The run's task, checkpoint settings and starting point.
        spec: The attempt's specification.
        peer: The driver's peer.
        output: The run's directory.
        solver: The run's batch optimizer, if it has one.

    Attributes:
        has_loaded: False while training waits for `restore` to load starting weights or a checkpoint.
    """

    def __init__(
        self,
        plan: Plan[Task],
        spec: RunSpec,
        peer: PeerContext,
        output: Path,
        solver: RunSolver | None,
    ) -> None:
        assert plan.log is not None
        self._plan, self._spec, self._peer, self._output = plan, spec, peer, output
        self._log, self._solver = plan.log, solver
        self._resume, self._weights = plan.resume, plan.weights
        self.has_loaded = plan.resume is None and plan.weights is None
        self._loop = asyncio.get_running_loop()
        self._blocking = partial(self._loop.run_in_executor, None)
        self._client = TableClient(run_router(peer, spec), peer.me)
        self._checkpointer = Checkpointer(spec, self._client.router, self._scheduler, output)
        self.close = self._checkpointer.close
        self._best_pass: int | None = None
        self._pins_best = False  # True while a checkpoint waits for its snapshot
        self._pins = itertools.count()
        self._saving: asyncio.Task[None] | None = None
        self._saved_at = self._loop.time()
        self._uploaded_at = -math.inf
        self._transfers = 0  # the snapshots that were pinned

    def _scheduler(self) -> str:
        return self._peer.runs.address(self._spec.name)

    async def restore(self, *, initializing: bool) -> None:
        """Load the attempt's starting weights or checkpoint if the run is ``initializing``.

        The run's directory keeps the previous attempt's result until this has succeeded.

        Raises:
            BadCheckpoint: The checkpoint is damaged.
        """
        if self._weights is not None and initializing:
            await self._checkpointer.warm_start(self._weights, self._plan.rows, self._plan.state)
            self._weights = None
        if self._resume is not None and initializing:
            await self._checkpointer.restore(self._resume.checkpoint)
        self.has_loaded = True
        if self._resume is None:
            return
        await self._blocking(best_model.restore_best, self._resume.checkpoint, self._output)
        self._resume = None
        self._saved_at = self._loop.time()
        (self._output / RESULT_FILE).unlink(missing_ok=True)

    # Checkpoints

    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Start checkpoint ``number`` in ``group`` if it is due or requested, and none is in progress.

        With a solver, the checkpoint is deferred until its next iteration ends.
        """
        if self._saving is not None and not self._saving.done():
            return
        if not requested and self._loop.time() - self._saved_at < self._plan.checkpoint_interval:
            return
        if self._solver is not None:
            self._solver.checkpoint_next(lambda: self._save_and_report(number))
        else:
            self._saving = group.create_task(self._save_and_report(number))

    async def _save_and_report(self, number: int) -> None:
        """Write a checkpoint while training continues, and report the outcome to the scheduler."""
        directory, error = await self.checkpoint()
        self._saved_at = self._loop.time()
        path = str(directory.absolute()) if directory is not None else None
        done = CheckpointDone(self._spec.name, number, path, error)
        try:
            await self._peer.pool.request(self._scheduler(), done, timeout=self._spec.timeout)
        except ParamserverError as failure:
            log.debug("could not report the checkpoint to the scheduler: %s", failure)

    async def checkpoint(self) -> tuple[Path | None, str | None]:
        """Write a checkpoint, unless the weights have diverged.

        Returns:
            The checkpoint's directory and None, or None and the reason for the failure.

        Raises:
            LockLost: Another driver has taken over the run's checkpoints.
        """
        tries = 0
        while True:
            tries, revision, transfers = tries + 1, self._peer.view.map.revision, self._transfers
            try:
                return (await self._save(self._log, final=False)).directory, None
            except LockLost:
                raise
            except ParamserverError as error:
                was_interrupted = isinstance(error, _TRANSIENT) and self._transfers > transfers
                is_futile = isinstance(error, StorageFailed) and not self._checkpointer.relays_next
                if tries == MAX_TRIES or not was_interrupted or is_futile:
                    log.warning("checkpoint skipped: %s", error)
                    return None, str(error)
            await self._peer.maps.wait_for_newer(revision, self._spec.timeout)

    async def save_version(self, version: Version) -> Checkpoint:
        """Try once to save a follow run's current state as a new version.

        Call this while the run waits for its next file. The errors are those of `Checkpointer.save`.
        """
        if self._saving is not None and not self._saving.done():  # a checkpoint of the first fit
            await asyncio.wait({self._saving})
        return await self._save(self._log, final=True, version=version)

    async def _save(
        self, run_log: RunLog, *, final: bool, version: Version | None = None
    ) -> Checkpoint:
        """Try once to write a checkpoint. A ``final`` one is written even if the loss has exploded."""

        async def before_commit(checkpoint: Checkpoint) -> None:
            if not final:
                await self._check_divergence(checkpoint)
            # Versions may be milliseconds apart, and each upload sends the whole log of events.
            is_recent = self._loop.time() - self._uploaded_at < self._plan.checkpoint_interval
            if run_log is self._log and self._plan.upload and not (version and is_recent):
                await self._blocking(self._plan.upload)
                self._uploaded_at = self._loop.time()

        with contextlib.ExitStack() as stack:
            stack.callback(self._unpin_best)
            self._pins_best = True
            await self._pin_best()

            async def opaque_files(run: Mapping[str, Any]) -> list[Path]:
                self._transfers += 1
                best = run["early_stopping"]["best"]
                self._pins_best = False
                return await self._blocking(self._write_opaque_files, stack, best)

            keep = self._plan.retention
            return await self._checkpointer.save(
                run_log, opaque_files, before_commit, keep=keep, training=not final, version=version
            )

    async def _pin_best(self) -> None:
        try:
            await self._blocking(best_model.pin_best, self._output, next(self._pins))
        except (OSError, NotReady) as error:
            log.debug("could not pin the best model for the checkpoint: %s", error)

    def _unpin_best(self) -> None:
        self._pins_best = False
        best_model.unpin_all(self._output)

    def _write_opaque_files(self, stack: contextlib.ExitStack, best: object) -> list[Path]:
        """Write a checkpoint's opaque files into a temporary folder, which ``stack`` deletes."""
        try:
            folder = tempfile.TemporaryDirectory(prefix=".checkpoint-", dir=self._output)
            directory = Path(stack.enter_context(folder))
            if self._plan.model_info is not None:
                write_atomic(directory / MODEL_INFO_FILE, self._plan.model_info())
            if self._solver is not None:
                self._solver.write_state(directory)
            best_model.link_best(best, self._output, directory / BEST_FILE)
            best_model.unpin_all(self._output)
        except (OSError, NotReady) as error:
            raise StorageFailed(f"cannot write a checkpoint in {self._output}: {error}") from error
        return sorted(directory.iterdir())

    def delete_leftovers(self) -> None:
        """Delete the temporary folders left by drivers that died while saving a version.

        Blocks.
        """
        for folder in self._output.glob(".checkpoint-????????"):
            with contextlib.suppress(OSError):
                (folder / MODEL_INFO_FILE).unlink(missing_ok=True)
                folder.rmdir()

    async def _check_divergence(self, checkpoint: Checkpoint) -> None:
        task, table = self._plan.task, self._spec.table
        if table.size > MAX_PROBED_PARAMETERS:
            return
        with self._checkpointer.new_export() as export:
            await self._checkpointer.export_checkpoint(checkpoint, export, rows=False)
            weights = export.weights()
        if table.rows and isinstance(task, SparseTask):
            rows, call = RowFetcher(table, self._client), RowCall(None, training=False)
            probe = partial(task.has_diverged_with_rows, weights, rows)
            has_diverged = await rows.serve(call, probe, None)
        else:
            has_diverged = await self._blocking(task.has_diverged, weights)
        if has_diverged:
            raise TryAgain("the loss has exploded; keeping the earlier checkpoints")

    # Models

    async def save_best(self, best: BestWeights) -> None:
        """Write the weights of the best validation so far. The scheduler pauses training meanwhile."""
        pass_id, step, validation = best
        if pass_id == self._best_pass:
            return
        metadata = {best_model.VALIDATION_KEY: json.dumps(validation)}
        reporting = asyncio.create_task(self._report_download(pass_id))
        try:
            with self._checkpointer.new_export() as export:
                if (weights := await self._download_best(step, export)) is None:
                    return
                await self._write_model(BEST_FILE, export, weights, metadata)
            if self._pins_best:
                await self._pin_best()
        except StorageFailed as error:
            log.warning("best model not saved: %s", error)
        finally:
            await cancel_and_wait(reporting)
        saved = BestModelSaved(self._spec.name, pass_id)
        await self._peer.pool.request(self._scheduler(), saved, timeout=self._spec.timeout)
        self._best_pass = pass_id

    async def _download_best(self, step: int | None, export: ModelExport) -> Floats | None:
        """Return the dense weights of ``step``, and collect the rows of that step in ``export``.

        Return None if training has already moved past that step.
        """
        if not self._spec.table.rows:
            table = PulledTable(self._spec.table)
            if not await self._client.pull_into(table, step=step, timeout=self._spec.timeout):
                return None
            if step is None or table.is_at_step(step):
                return table.weights
        else:
            try:
                async with self._checkpointer.snapshots.session(export=True) as pin:
                    snapshot = await pin(step, overdue=lambda: True)
                    await self._checkpointer.export_snapshot(snapshot, export)
                return await self._blocking(export.weights)
            except UnknownTable:
                raise
            except Moved as error:
                raise NotReady(str(error)) from None  # the driver then tries again
            except Rejected as error:
                log.debug("cannot take a snapshot of step %s: %s", step, error)
        log.warning("best model not saved: training continued before it was pulled")
        return None

    async def _write_model(
        self, name: str, export: ModelExport, weights: Floats, metadata: Mapping[str, str]
    ) -> None:
        """Write a model file into the run's directory atomically, or raise `StorageFailed`."""
        save = self._plan.task.save
        try:
            await self._blocking(
                export.save, self._output / name, lambda path: save(path, weights, metadata)
            )
        except NotReady as error:
            raise StorageFailed(str(error)) from error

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
        """Write the run's last checkpoint, and export its weights as the run's model.

        A nearly full disk may have room for only the checkpoint or the model, so the model is written
        even if the checkpoint fails.

        Args:
            result: Receives the paths of the checkpoint and the model, and the number of steps that
                they include.
            timeout: Returns how many seconds to keep retrying unreachable peers. Later calls may return
                less.

        Raises:
            TryAgain: The peers stayed unreachable.
            StorageFailed: The checkpoint or the model cannot be written.
        """
        try:
            checkpoint = await self._save_last(timeout)
        except StorageFailed:
            await self._export_final(result, None, timeout)
            raise
        result.checkpoint = str(checkpoint.directory)
        _record_counts(result, checkpoint.run)
        # It is faster to ask the shards than to download the checkpoint from an object store.
        await self._export_final(result, None if self._plan.url else checkpoint, timeout)

    async def _save_last(self, timeout: Callable[[], float]) -> Checkpoint:
        try:
            return await self._retry(partial(self._save, self._log, final=True), timeout)
        except StorageFailed as error:
            if self._plan.url is None:
                raise
            log.warning("%s: the last checkpoint goes to %s for now", error, self._output)
        local = RunLog(await self._blocking(open_log, self._output))
        return await self._retry(partial(self._save, local, final=True), timeout)

    async def _export_final(
        self, result: Result, checkpoint: Checkpoint | None, timeout: Callable[[], float]
    ) -> None:
        """Write the run's model, from ``checkpoint`` if that can be read, and else from the shards."""
        if checkpoint is not None:
            try:
                return await self._export(result, checkpoint, final=True)
            except (BadCheckpoint, StorageFailed) as error:
                log.warning("%s: exporting the model from the shards instead", error)
        await self._retry(partial(self._export, result, None, final=True), timeout)
        return None

    async def _export(self, result: Result, checkpoint: Checkpoint | None, *, final: bool) -> None:
        """Write the run's model from a checkpoint, or from the shards of a run that has ended.

        If the run ended during a solver's line search, the table has a trial point. The ``final`` model
        then gets the solver's best weights instead.
        """
        checkpointer = self._checkpointer
        with checkpointer.new_export() as export:
            if checkpoint is not None:
                await checkpointer.export_checkpoint(checkpoint, export)
            else:
                async with checkpointer.snapshots.session(export=True) as pin:
                    run, snapshot = await checkpointer.snapshots.take(pin)
                    self._transfers += 1
                    _record_counts(result, run)
                    await checkpointer.export_snapshot(snapshot, export)
            weights = self._solver.weights if final and self._solver is not None else None
            if weights is None:
                weights = await self._blocking(export.weights)
            await self._write_model(MODEL_FILE, export, weights, {})
        result.model_file = str(self._output / MODEL_FILE)

    async def _retry(self, save: Callable[[], Awaitable[T]], timeout: Callable[[], float]) -> T:
        """Await ``save`` until it succeeds, through failovers and outages of the cluster's storage.

        Raises:
            TryAgain: The peers stayed unreachable for ``timeout()`` seconds.
            StorageFailed: A directory cannot be written.
        """
        started, first, warned = self._loop.time(), self._transfers, False
        clock = PauseAwareClock(started, 2 * self._spec.timeout)
        while True:
            before, revision = self._transfers, self._peer.view.map.revision
            try:
                return await save()
            except _TRANSIENT as error:
                is_late = clock.read(self._loop.time()) - started >= timeout()
                if isinstance(error, StorageFailed):
                    if is_late or self._log.checkpoints.directory.identity is None:
                        raise
                elif is_late and not before < self._transfers < first + MAX_FINAL_TRANSFERS:
                    raise TryAgain(f"the run's final weights are unreachable: {error}") from error
                if not warned:
                    log.warning("waiting to save the run's final weights: %s", error)
                warned = True
                pause = POLL_INTERVAL if self._transfers > before else MIN_RETRY_DELAY
                await self._peer.maps.wait_for_newer(revision, pause)

    async def export_version(self, result: Result) -> None:
        """Write a follow run's model file from its newest intact version, and update ``result``.

        The shards' weights are not used, because they may have learned only part of a file.
        """
        resume = await self._blocking(self._plan.latest_resume)
        assert resume is not None
        try:
            await self._export(result, resume.checkpoint, final=False)
        except BadCheckpoint:
            resume = await self._blocking(resume.verified)
            await self._export(result, resume.checkpoint, final=False)
        if resume.checkpoint.version is not None:
            result.describe_version(resume.checkpoint)

    async def save_fallback(self, result: Result) -> str | None:
        """Choose the model of a run that has diverged.

        This is the best model if there is one, and otherwise the model of the last checkpoint.

        Returns:
            A description of the model that was chosen; None if there is neither.
        """
        best, model = self._output / BEST_FILE, self._output / MODEL_FILE
        if (validation := best_model.read_validation(best)) is not None:
            best_model.link(best, model)
            result.model_file = str(model)
            return f"the best model, from epoch {validation['epoch']}"
        try:
            if (resume := await self._blocking(self._plan.latest_resume)) is None:
                return None
            await self._export(result, resume.checkpoint, final=False)
        except ParamserverError as error:
            log.warning("could not export the model of the last checkpoint: %s", error)
            return None
        return "the model of the last checkpoint"


def _record_counts(result: Result, run: Mapping[str, Any]) -> None:
    # The shards may have committed steps that the last worker did not live to report.
    result.steps, result.examples, result.epochs = run["steps"], run["examples"], run["epochs_done"]

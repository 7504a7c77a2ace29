"""Checkpoints a run whose weights are in a table, and writes its best model and its final model."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.base import (
    Floats,
    cancel_and_wait,
    write_atomic,
)
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    MODEL_INFO_FILE,
    Checkpoint,
    ModelExport,
    RunLog,
)
from paramserver.client import PulledTable, TableClient
from paramserver.config import TableRunSpec
from paramserver.errors import (
    Moved,
    NotReady,
    ParamserverError,
    Rejected,
    StorageFailed,
    TryAgain,
    UnknownTable,
)
from paramserver.scheduler.messages import BestModelSaved, BestWeights, Directive
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.driver import best_model
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.saver import RunSaver, record_counts
from paramserver.training.result import Result
from paramserver.training.rows import RowCall, RowFetcher
from paramserver.training.task import MAX_PROBED_PARAMETERS, RunSolver, SparseTask, Task

log = logging.getLogger(__name__)


class TableSaver(RunSaver):
    """The `RunSaver` of a run whose weights are on the shards, from which it takes snapshots.

    The arguments are those of `RunSaver`, and the run's batch optimizer ``solver`` if it has one.
    """

    _plan: Plan[Task]
    _spec: TableRunSpec

    def __init__(
        self,
        plan: Plan[Task],
        spec: TableRunSpec,
        peer: PeerContext,
        output: Path,
        solver: RunSolver | None,
    ) -> None:
        super().__init__(plan, spec, peer, output)
        self.has_loaded = plan.resume is None and plan.weights is None
        self._solver = solver
        self._weights = plan.weights
        self._client = TableClient(self._router, peer.me)
        self._best_pass: int | None = None
        self._pins_best = False  # True while a checkpoint waits for its snapshot
        self._pins = itertools.count()
        self._saving: asyncio.Task[None] | None = None

    async def unblock(self, directive: Directive) -> None:
        """Do what training waits for: load a checkpoint or a warm start, or save the best model."""
        if self._weights is not None and directive.initializing:
            await self._checkpointer.warm_start(self._weights, self._plan.rows, self._plan.state)
            self._weights = None
        await super().unblock(directive)
        if directive.save_best is not None:
            await self.save_best(directive.save_best)

    async def _restore_directory(self, checkpoint: Checkpoint) -> None:
        await self._blocking(best_model.restore_best, checkpoint, self._output)
        await super()._restore_directory(checkpoint)

    # Checkpoints

    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Start checkpoint ``number`` in ``group`` if it is due or requested, and none is in progress.

        With a solver, the checkpoint is deferred until its next iteration ends.
        """
        if self._saving is not None and not self._saving.done():
            return
        if not requested and not self._is_due:
            return
        if self._solver is not None:
            self._solver.checkpoint_next(lambda: self._save_and_report(number))
        else:
            self._saving = group.create_task(self._save_and_report(number))

    def checkpoint_then(self, action: Callable[[], None], group: asyncio.TaskGroup) -> None:
        """Write a checkpoint in ``group`` after any that is in progress; call ``action`` on success."""
        earlier = self._saving

        async def save() -> None:
            if earlier is not None:
                await asyncio.wait({earlier})
            directory, _ = await self.checkpoint()
            if directory is not None:
                action()

        self._saving = group.create_task(save())

    async def _save(self, run_log: RunLog, *, final: bool) -> Checkpoint:
        """Try once to write a checkpoint. A ``final`` one is written even if the loss has exploded."""

        async def before_commit(checkpoint: Checkpoint) -> None:
            if not final:
                await self._check_divergence(checkpoint)
            if run_log is self._log and self._plan.upload:
                await self._blocking(self._plan.upload)

        with contextlib.ExitStack() as stack:
            stack.callback(self._unpin_best)
            self._pins_best = True
            await self._pin_best()

            async def opaque_files(run: Mapping[str, Any]) -> list[Path]:
                self._transfers += 1
                best = run["early_stopping"]["best"]
                self._pins_best = False
                return await self._blocking(self._write_opaque_files, stack, best)

            return await self._checkpointer.save(
                run_log,
                opaque_files,
                before_commit,
                keep=self._plan.keep_checkpoints,
                training=not final,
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

    async def _check_divergence(self, checkpoint: Checkpoint) -> None:
        task = self._plan.task
        table = self._spec.table
        if table.size > MAX_PROBED_PARAMETERS:
            return
        with self._checkpointer.new_export() as export:
            await export.read_from(checkpoint, rows=False)
            weights = export.weights()
        if table.rows and isinstance(task, SparseTask):
            rows = RowFetcher(table, self._client)
            call = RowCall(None, training=False)
            probe = partial(task.has_diverged_with_rows, weights, rows)
            has_diverged = await rows.serve(call, probe, None)
        else:
            has_diverged = await self._blocking(task.has_diverged, weights)
        if has_diverged:
            raise TryAgain("the loss has exploded; keeping the earlier checkpoints")

    # Models

    async def save_best(self, best: BestWeights) -> None:
        """Write the weights of the best validation so far. The scheduler pauses training meanwhile."""
        pass_id, step, validation, chain_version = best
        if pass_id == self._best_pass:
            return
        metadata = {best_model.VALIDATION_KEY: json.dumps(validation)}
        reporting = asyncio.create_task(self._report_download(pass_id))
        try:
            # A deposed primary may lack the last pushes of the weights that were validated.
            await self._router.wait_for_chain_version(chain_version)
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
        await ask_scheduler(self._peer, self._spec, saved)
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
        message = BestModelSaved(self._spec.name, pass_id, in_progress=True)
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
                    await ask_scheduler(self._peer, self._spec, message)

    async def _export(self, result: Result, checkpoint: Checkpoint | None, *, final: bool) -> None:
        """Write the run's model from a checkpoint, or from the shards of a run that has ended.

        If the run ended during a solver's line search, the table has a trial point. The ``final`` model
        then gets the solver's best weights instead.
        """
        checkpointer = self._checkpointer
        with checkpointer.new_export() as export:
            if checkpoint is not None:
                await export.read_from(checkpoint, rows=True)
            else:
                async with checkpointer.snapshots.session(export=True) as pin:
                    run, snapshot = await checkpointer.snapshots.take(pin)
                    self._transfers += 1
                    record_counts(result, run)
                    await checkpointer.export_snapshot(snapshot, export)
            weights = self._solver.weights if final and self._solver is not None else None
            if weights is None:
                weights = await self._blocking(export.weights)
            await self._write_model(MODEL_FILE, export, weights, {})
        result.model_file = str(self._output / MODEL_FILE)

    async def save_fallback(self, result: Result) -> str | None:
        """Give a run that has diverged its best model, or else that of its last checkpoint."""
        best = self._output / BEST_FILE
        model = self._output / MODEL_FILE
        if (validation := best_model.read_validation(best)) is not None:
            best_model.link(best, model)
            result.model_file = str(model)
            return f"the best model, from epoch {validation['epoch']}"
        return await super().save_fallback(result)

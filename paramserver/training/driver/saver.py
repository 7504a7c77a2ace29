"""Write a run's checkpoints, its best model and its final model."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from paramserver.base.clock import PauseAwareClock
from paramserver.base.timing import MIN_RETRY_DELAY
from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.checkpointer import Checkpointer, Snapshot
from paramserver.checkpoint.files import CHECKPOINTS_DIR, MODEL_FILE, list_checkpoints
from paramserver.client.capture import CaptureClient
from paramserver.client.table import PulledTable
from paramserver.errors import NotReady, ParamserverError, RequestFailed, TryAgain
from paramserver.peer.peer import Peer
from paramserver.spec.run import RunSpec
from paramserver.training.driver import best_model
from paramserver.training.driver.best_model import BEST_FILE
from paramserver.training.driver.directory import run_directory
from paramserver.training.driver.plan import Plan
from paramserver.training.result import RESULT_FILE, Result
from paramserver.training.task import RunSolver, Task
from paramserver.wire.messages.scheduler import BestModelSaved, BestWeights, CheckpointDone

log = logging.getLogger(__name__)


class RunSaver:
    """The only writer of model files and checkpoints during one attempt of a run.

    Args:
        plan: The run's task, checkpoint settings and starting point.
        spec: The attempt's specification.
        peer: The driver's peer.
        output: The run's directory.
        solver: The run's batch optimizer, if it has one.
    """

    def __init__(
        self, plan: Plan[Task], spec: RunSpec, peer: Peer, output: Path, solver: RunSolver | None
    ) -> None:
        self._plan, self._spec, self._peer, self._output = plan, spec, peer, output
        self._solver = solver
        self._resume, self._weights = plan.resume, plan.weights
        self._loop = asyncio.get_running_loop()
        self._client = CaptureClient(
            peer.pool, peer.maps, spec.table_name, spec.attempt, peer.me, timeout=spec.timeout
        )
        self._checkpointer = Checkpointer(
            spec,
            peer.pool,
            self._client,
            self._scheduler,
            output / CHECKPOINTS_DIR,
            self._write_checkpoint_files,
            keep=plan.keep_checkpoints,
        )
        self._best_pass: int | None = None
        self._saving: asyncio.Task[None] | None = None
        self._saved_at = self._loop.time()

    def _scheduler(self) -> str:
        return self._peer.runs.address(self._spec.name)

    async def restore(self, *, initializing: bool) -> None:
        """Upload the attempt's starting weights or checkpoint if the run is ``initializing``.

        The run's directory keeps the previous attempt's result until this has succeeded.
        """
        if self._weights is not None and initializing:
            await self._checkpointer.warm_start(self._weights)
            self._weights = None
        if self._resume is None:
            return
        checkpoint = self._resume.checkpoint
        if initializing:
            await self._checkpointer.restore(checkpoint, self._resume.table)
        self._resume = None
        self._saved_at = self._loop.time()
        (self._output / RESULT_FILE).unlink(missing_ok=True)
        best_model.restore_best(checkpoint, run_directory("", checkpoint), self._output)

    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Start checkpoint ``number`` in ``group`` if it is due or requested, and none is in progress.

        With a solver, the checkpoint is deferred until its next iteration ends.
        """
        if self._saving is not None and not self._saving.done():
            return
        if not requested and self._loop.time() - self._saved_at < self._plan.checkpoint_interval:
            return
        if self._solver is not None:
            self._solver.checkpoint_next(lambda: self._save(number))
        else:
            self._saving = group.create_task(self._save(number))

    async def _save(self, number: int) -> None:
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
        """
        try:
            snapshot = await self._snapshot()
            has_diverged = self._plan.task.has_diverged
            if await self._loop.run_in_executor(None, has_diverged, snapshot.table.weights):
                raise NotReady("the loss has exploded; keeping the earlier checkpoints")
            return await self._checkpointer.write(snapshot), None
        except ParamserverError as error:
            log.warning("checkpoint skipped: %s", error)
            return None, str(error)

    async def _snapshot(self) -> Snapshot:
        """Capture the run's state and weights; an interrupted solver contributes its best weights."""
        await self._pin_best(None)
        snapshot = await self._checkpointer.take_snapshot()
        await self._pin_best(_best_validation(snapshot))
        if self._solver is not None and self._solver.weights is not None:
            snapshot.table.weights[:] = self._solver.weights
        return snapshot

    async def _pin_best(self, validation: object) -> None:
        try:
            await self._loop.run_in_executor(None, best_model.pin_best, self._output, validation)
        except (OSError, NotReady) as error:
            log.debug("could not pin the best model for the checkpoint: %s", error)

    async def save_best(self, best: BestWeights) -> None:
        """Write the weights of the best validation so far; training is paused until then."""
        pass_id, step, validation = best
        if pass_id == self._best_pass:
            return
        table = PulledTable(self._spec.table)
        reporting = asyncio.create_task(self._report_download(pass_id))
        try:
            if not await self._client.pull_into(table, step=step, timeout=self._spec.timeout):
                return
        finally:
            await cancel_and_wait(reporting)
        if step is not None and not table.is_at_step(step):
            log.warning("best model not saved: training continued before it was pulled")
            return
        path, metadata = (
            self._output / BEST_FILE,
            {best_model.VALIDATION_KEY: json.dumps(validation)},
        )
        try:
            await self._loop.run_in_executor(
                None, self._plan.task.save, path, table.weights, metadata
            )
        except NotReady as error:
            log.warning("best model not saved: %s", error)
        saved = BestModelSaved(self._spec.name, pass_id)
        await self._peer.pool.request(self._scheduler(), saved, timeout=self._spec.timeout)
        self._best_pass = pass_id

    async def _report_download(self, pass_id: int) -> None:
        """Ask the scheduler to keep training paused for as long as a slow download progresses."""
        pool, message = self._peer.pool, BestModelSaved(self._spec.name, pass_id, in_progress=True)
        while True:
            before = self._client.transferred
            await asyncio.sleep(self._spec.heartbeat_interval)
            if self._client.transferred > before:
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
        started, warned = self._loop.time(), False
        clock = PauseAwareClock(started, 2 * self._spec.timeout)
        while True:
            try:
                snapshot = await self._snapshot()
                break
            except (RequestFailed, NotReady) as error:
                if clock.read(self._loop.time()) - started >= timeout():
                    raise TryAgain(f"the run's final weights are unreachable: {error}") from error
                if not warned:
                    log.warning("waiting for the run's final weights: %s", error)
                warned = True
                await asyncio.sleep(MIN_RETRY_DELAY)
        # The shards may have committed steps that the last worker did not live to report.
        counts: Any = snapshot.run
        result.steps, result.examples = counts["steps"], counts["examples"]
        result.epochs = counts["epochs_done"]
        path, save = self._output / MODEL_FILE, self._plan.task.save
        try:
            await self._loop.run_in_executor(None, save, path, snapshot.table.weights, {})
            result.model_file = str(path)
        finally:  # a nearly full disk may still have room for one of the two
            result.checkpoint = str(await self._checkpointer.write(snapshot))

    def save_fallback(self, result: Result) -> str | None:
        """After divergence, make the best model, or else the last checkpoint's, the run's model.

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
        best_model.link(source, model)
        result.model_file = str(model)
        return description

    def _write_checkpoint_files(self, path: Path, snapshot: Snapshot) -> None:
        """Write a checkpoint's model file, and beside it the best model and the solver's state."""
        self._plan.task.save(path, snapshot.table.weights, {})
        best_model.link_best(_best_validation(snapshot), self._output, path.with_name(BEST_FILE))
        with contextlib.suppress(OSError):
            (self._output / best_model.PINNED_FILE).unlink()
        if self._solver is not None:
            self._solver.write_state(path.parent)


def _best_validation(snapshot: Snapshot) -> object:
    early_stopping: Any = snapshot.run["early_stopping"]
    return early_stopping["best"]

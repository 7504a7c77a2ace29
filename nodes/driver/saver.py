"""What a driver keeps of a run: checkpoints, the best model and the last one."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from nodes.driver.best_model import BEFORE, bring_best, hold_best, link, link_best
from nodes.driver.folder import folder_of
from nodes.driver.plan import Plan
from nodes.driver.sanity_checks import LARGEST, try_weights
from nodes.driver.solving.run import Solving
from nodes.models.file import BEST_FILE, MODEL_FILE, read_validation, write_model
from paramserver.base.arrays import Floats
from paramserver.base.clock import PauseAwareClock
from paramserver.base.timing import MIN_RETRY_DELAY
from paramserver.checkpoint.checkpointer import Checkpointer, Snapshot
from paramserver.checkpoint.files import CHECKPOINTS_DIR, list_checkpoints
from paramserver.client.capture import CaptureClient
from paramserver.client.table import PulledTable
from paramserver.errors import NotReady, ParamserverError, RequestFailed, TryAgain
from paramserver.peer.peer import Peer
from paramserver.scheduler.early_stopping import exploded
from paramserver.spec.run import RunSpec
from paramserver.training.result import RESULT_FILE, Result
from paramserver.wire.messages.scheduler import BestModelSaved, BestWeights, CheckpointDone

log = logging.getLogger(__name__)


class RunSaver:
    """Writes what is kept of one attempt of a run into its folder ``output``; the only writer there.

    ``solving`` makes the run's weights, if a solver does.
    """

    def __init__(
        self, plan: Plan, spec: RunSpec, peer: Peer, output: Path, solving: Solving | None = None
    ) -> None:
        self._solving = solving
        self._plan = plan
        self._resume = plan.resume
        self._weights = plan.weights
        self._spec = spec
        self._peer = peer
        self._output = output
        self._timeout = spec.timeout
        self._client = CaptureClient(
            peer.bulk_links,
            peer.maps,
            spec.table_name,
            spec.attempt,
            peer.me,
            timeout=spec.timeout,
        )
        self._checkpointer = Checkpointer(
            spec,
            peer.pool,
            self._client,
            self._scheduler,
            output / CHECKPOINTS_DIR,
            self._write_into_checkpoint,
            keep=plan.recipe.checkpoint.keep,
        )
        self._best_kept: int | None = None
        self._saving: asyncio.Task[None] | None = None
        self._saved = time.monotonic()

    def __repr__(self) -> str:
        return f"<RunSaver of {self._spec.name} in {self._output}>"

    def _scheduler(self) -> str:
        return self._peer.runs.address(self._spec.name)

    async def restore(self, *, begins: bool) -> None:
        """Bring the weights or checkpoint that this attempt begins from, if it ``begins`` now.

        Only then does the attempt begin: before, the folder stays as the earlier one left it.
        """
        if self._weights is not None and begins:
            await self._checkpointer.warm_start(self._weights)
            self._weights = None
        if self._resume is None:
            return
        checkpoint = self._resume.checkpoint
        if begins:
            await self._checkpointer.restore(checkpoint, self._resume.table)
        self._resume = None  # it holds all weights
        self._saved = time.monotonic()
        (self._output / RESULT_FILE).unlink(missing_ok=True)
        bring_best(checkpoint, folder_of("", checkpoint), self._output)

    def tend_checkpoints(self, number: int, *, asked: bool, group: asyncio.TaskGroup) -> None:
        """Begin checkpoint ``number``, a task of ``group``, if it is due or asked for.

        Nothing happens while another one is under way. A solver takes it between two of its steps.
        """
        if self._saving is not None and not self._saving.done():
            return
        if not asked and time.monotonic() - self._saved < self._plan.recipe.checkpoint.every:
            return
        if self._solving is not None:
            self._solving.save_next(lambda: self._save(number))
        else:
            self._saving = group.create_task(self._save(number))

    async def _save(self, number: int) -> None:
        """Take and write a checkpoint while the run goes on, and tell the scheduler."""
        folder, fault = await self.checkpoint()
        self._saved = time.monotonic()
        made = CheckpointDone(
            run=self._spec.name,
            number=number,
            directory=str(folder.absolute()) if folder is not None else None,
            error=fault,
        )
        try:
            await self._peer.pool.request(self._scheduler(), made, timeout=self._timeout)
        except ParamserverError as error:
            log.debug("the scheduler was not told of the checkpoint: %s", error)

    async def checkpoint(self) -> tuple[Path | None, str | None]:
        """Take and write a checkpoint; return its folder, or else why there is none now.

        Weights whose loss has exploded would take the place of good ones.
        """
        try:
            snapshot = await self._take()
            loop = asyncio.get_running_loop()
            if await loop.run_in_executor(None, self._is_spoilt, snapshot.table.weights):
                raise NotReady("the loss has exploded; earlier checkpoints stay")
            return await self._checkpointer.write(snapshot), None
        except ParamserverError as error:
            log.warning("no checkpoint now: %s", error)
            return None, str(error)

    async def _take(self) -> Snapshot:
        """Take the run's weights and state; the weights of a solver that was cut short are its best."""
        await self._hold_best(None)
        snapshot = await self._checkpointer.take_snapshot()
        stopping: Any = snapshot.run["early_stopping"]
        await self._hold_best(stopping["best"])
        if self._solving is not None and self._solving.weights is not None:
            snapshot.table.weights[:] = self._solving.weights
        return snapshot

    async def _hold_best(self, wanted: object) -> None:
        """Keep the best model, which the next validations may replace, for the checkpoint."""
        try:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(None, hold_best, self._output, wanted)
        except (OSError, NotReady) as error:
            log.debug("the best model may be replaced meanwhile: %s", error)

    def _is_spoilt(self, weights: Floats) -> bool:
        model, untrained = self._plan.model, self._spec.untrained_loss
        if untrained is None or model.size > LARGEST:
            return False
        return exploded(try_weights(model, self._plan.dataset, weights), untrained)

    async def keep_best(self, best: BestWeights) -> None:
        """Write the weights that the last validation found best; the run waits for that."""
        number, step, found = best
        if number == self._best_kept:
            return
        copy = PulledTable(self._spec.table.size)
        if not await self._client.pull_into(copy, step=step, timeout=self._timeout):
            return
        if step is not None and not copy.is_at_step(step):
            log.warning("the best model is not kept: the run went on before it was pulled")
            return
        try:
            await asyncio.get_running_loop().run_in_executor(
                None,
                self._write_model,
                self._output / BEST_FILE,
                copy.weights,
                found,
            )
        except NotReady as error:
            log.warning("the best model is not kept: %s", error)
        await self._peer.pool.request(
            self._scheduler(), BestModelSaved(self._spec.name, number), timeout=self._timeout
        )
        self._best_kept = number

    async def keep_last(self, result: Result, patience: Callable[[], float]) -> None:
        """Write the weights that the run ended with, as its model and as its checkpoint.

        Peers out of reach are waited for as in training, for as long as ``patience`` says.

        Raises:
            TryAgain: they did not come back.
        """
        awake = PauseAwareClock(time.monotonic(), 2 * self._timeout)
        began, told = time.monotonic(), False
        while True:
            try:
                snapshot = await self._take()
                break
            except (RequestFailed, NotReady) as error:
                if awake.read(time.monotonic()) - began >= patience():
                    raise TryAgain(f"the run's last weights are out of reach: {error}") from error
                if not told:
                    log.warning("waiting for the run's last weights: %s", error)
                told = True
                await asyncio.sleep(MIN_RETRY_DELAY)
        try:
            await self._keep_model(snapshot)
            result.model_file = str(self._output / MODEL_FILE)
        finally:  # if the disk is full, there may still be space for one of the two
            result.checkpoint = str(await self._checkpointer.write(snapshot))

    def keep_earlier(self, result: Result) -> str | None:
        """Make the best model so far the run's, whose last weights are of no use; return which it is.

        Without validation it is the one of the last checkpoint. None: there is neither.
        """
        best, model = self._output / BEST_FILE, self._output / MODEL_FILE
        found = read_validation(best)
        if found is not None:
            what = f"the best model, of epoch {found['epoch']}"
        else:
            resume = self._plan.resume
            saved = list_checkpoints(
                self._output / CHECKPOINTS_DIR, resume.attempt if resume is not None else 0
            )
            if resume is not None:
                saved.append(resume.checkpoint.directory)
            if not saved:
                return None
            best, what = saved[0] / MODEL_FILE, "the model of the last checkpoint"
        model.unlink(missing_ok=True)  # it may share its bytes with another file
        link(best, model)
        result.model_file = str(model)
        return what

    async def _keep_model(self, snapshot: Snapshot) -> None:
        await asyncio.get_running_loop().run_in_executor(
            None, self._write_model, self._output / MODEL_FILE, snapshot.table.weights
        )

    def _write_into_checkpoint(self, path: Path, snapshot: Snapshot) -> None:
        """Write the model's file of a checkpoint, and beside it the best model so far."""
        self._write_model(path, snapshot.table.weights)
        stopping: Any = snapshot.run["early_stopping"]
        link_best(stopping["best"], self._output, path.with_name(BEST_FILE))
        with contextlib.suppress(OSError):
            (self._output / BEFORE).unlink()
        if self._solving is not None and self._solving.state is not None:
            self._solving.state.write(path.parent)

    def _write_model(
        self, path: Path, weights: Floats, validation: Mapping[str, object] | None = None
    ) -> None:
        plan = self._plan
        recipe = json.dumps(plan.recipe.dump_for_model())
        write_model(path, weights, plan.model, plan.dataset.schema, recipe, validation)

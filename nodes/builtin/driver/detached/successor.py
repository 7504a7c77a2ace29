"""The training session of a process that continues a run whose previous driver is gone.

That process runs on a shard, or is the command ``paramserver runs attach``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path

from nodes.builtin.data import Dataset
from nodes.builtin.driver.resume import resume_plan
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import open_model
from nodes.builtin.models.warm_start import matching_rows
from nodes.builtin.recipe.config import Recipe
from paramserver.base import Floats
from paramserver.checkpoint import OptimizerState, RunLog, open_log
from paramserver.config import MAX_EPOCHS
from paramserver.errors import BadCheckpoint, UserError
from paramserver.monitor import History, RunPage
from paramserver.peer import Peer
from paramserver.training import (
    EVENTS_FILE,
    RESULT_FILE,
    Driver,
    EventStream,
    Plan,
    Result,
    RunDirectory,
)

Connect = Callable[[Plan[RecipeTask], RunPage], AbstractAsyncContextManager[Peer]]
"""Provides the driver's running peer for the duration of the run."""


class SuccessorSession(TrainingSession):
    """Continues a run from its state in the cluster, or else from the last checkpoint.

    The recipe comes from another machine. It is therefore used only to describe the model and its
    training. None of its paths is opened, and its sections on clusters, cluster managers and trackers
    are ignored.

    Args:
        result: Updated as the run progresses.
        directory: The run's directory, as the previous driver left it.
        connect: Provides the peer.
    """

    def __init__(self, result: Result, directory: Path, connect: Connect) -> None:
        super().__init__(result, output=directory)
        self._directory = RunDirectory(directory, resuming=True)
        self._connect_peer = connect

    @property
    def started(self) -> bool:
        """True once the run's scheduler has replied to this driver."""
        return self._driver is not None and self._driver.started

    def waits_for(self) -> str | None:
        """Describe what the run waits for; None if it is in progress."""
        return self._page.waits_for() if self._page is not None else "its driver to start"

    def take_over(
        self,
        recipe: Recipe,
        dataset: Dataset,
        tenure: int,
        *,
        weights: Floats | None = None,
        rows: Path | None = None,
        state: Path | None = None,
        log: RunLog | None = None,
    ) -> None:
        """Build the model and load the last checkpoint, in place of `prepare`. Blocks.

        Args:
            recipe: What to train.
            dataset: Its prepared data.
            tenure: This driver's tenure.
            weights: The initial weights of a warm start, float32 [size].
            rows: The model file with its initial rows, if it has any.
            state: The file with its `OptimizerState`.
            log: The run's checkpoints, if they are not in its directory.

        Raises:
            UserError: The model, the weights or the checkpoint do not match each other.
        """
        run, directory = self.result.run, self.directory
        task = RecipeTask(recipe, dataset)
        if weights is not None and weights.size != task.model.size:
            raise UserError(f"{weights.size:,} initial weights for a model of {task.model.size:,}")
        if weights is not None:
            task.start_from(weights)
        log = log or RunLog(open_log(directory))
        plan = replace(task.plan(run), weights=weights, cluster_options=(), log=log)
        if rows is not None:
            plan = replace(plan, rows=matching_rows(task.model, open_model(rows)))
        if state is not None:
            plan = replace(plan, state=OptimizerState.read(state))
        if (checkpoint := log.latest()) is not None:
            if checkpoint.spec.name != run:
                raise BadCheckpoint(f"{checkpoint.directory.name} is not a checkpoint of run {run}")
            plan = replace(resume_plan(replace(checkpoint, home=directory), plan), weights=None)
        elif recipe.model.weights is not None and weights is None:
            raise UserError(
                f"run {run} has neither a checkpoint nor the weights of its warm start: start it again"
            )
        (directory / RESULT_FILE).unlink(missing_ok=True)
        self.result.recipe, self.result.settings = recipe.name, recipe.dump()
        plan = replace(plan, tenure=tenure, pause_timeout=recipe.cluster.pause_timeout)
        self._commit(plan, recipe.checkpoint)

    def _earlier_history(self) -> History:
        history = History()
        history.load(self.directory / EVENTS_FILE, MAX_EPOCHS)  # a restart drops the later epochs
        return history

    async def _connect_and_drive(
        self, plan: Plan[RecipeTask], stream: EventStream, page: RunPage
    ) -> None:
        async with self._connect_peer(plan, page) as peer:
            await self._drive(Driver, plan, plan.task.recipe, peer, stream)

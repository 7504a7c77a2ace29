"""The session that drives a stored recipe. A host's daemon runs this module as the driver."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.driver.detached.submitting import (
    FINGERPRINT_INPUT,
    MANIFEST_INPUT,
    ROWS_INPUT,
    STATE_INPUT,
    WEIGHTS_INPUT,
)
from nodes.builtin.driver.resume import resume_plan
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import open_model
from nodes.builtin.models.warm_start import matching_rows
from nodes.builtin.recipe.config import Recipe
from nodes.run import (
    DATA_PREFIX,
    RECIPE_FILE,
    StoredInputs,
    Successor,
    drive_on_host,
    plan_peers,
    run_driver,
)
from paramserver.base import POLL_INTERVAL, echo
from paramserver.checkpoint import OptimizerState
from paramserver.config import MAX_EPOCHS, RECIPE_TASK, parse_strict
from paramserver.errors import UserError
from paramserver.monitor import History, RunPage
from paramserver.training import EVENTS_FILE, Driver, EventStream, Plan, missing_peers


class RecipeSuccessor(Successor[Plan[RecipeTask]], TrainingSession):
    """Continues a recipe's run from its state in the cluster, or else from the last checkpoint."""

    def _take_over(self, inputs: StoredInputs) -> None:
        run = self.result.run
        recipe = parse_strict(Recipe, inputs.recipe)
        inputs.extract([RECIPE_FILE])
        checkpoint = inputs.checkpoint()
        plan = RecipeTask(recipe, _open_dataset(inputs, recipe.name)).plan(run)
        if checkpoint is not None:
            plan = resume_plan(checkpoint, plan)
            if checkpoint.manifest.notice:
                echo(checkpoint.manifest.notice)
        elif recipe.model.weights is not None:
            plan = self._warm_start(inputs, plan)
        self.result.recipe = recipe.name
        self.result.settings = recipe.dump()
        if self._peer is not None:
            tenure = self._writer.state.tenure
            pause = recipe.cluster.pause_timeout
            plan = replace(plan, tenure=tenure, pause_timeout=pause, cluster_options=())
        else:
            peers = partial(plan_peers, run=run, directory=self.directory)
            self._connect(self._place(recipe, peers))
            if checkpoint is not None and self._writer.log.newest is None:  # not the submitted one
                echo(f"resuming from {checkpoint.directory.name}, at step {checkpoint.step}")
        self._commit(plan, recipe.checkpoint)

    def _warm_start(self, inputs: StoredInputs, plan: Plan[RecipeTask]) -> Plan[RecipeTask]:
        model = plan.task.model
        content = inputs.read(WEIGHTS_INPUT)
        weights = np.frombuffer(content, np.float32, len(content) // 4).copy()
        if weights.size != model.size:
            raise UserError(f"{weights.size:,} initial weights for a model of {model.size:,}")
        plan.task.start_from(weights)
        inputs.extract([ROWS_INPUT, STATE_INPUT])
        if ROWS_INPUT in inputs.files:
            plan = replace(plan, rows=matching_rows(model, open_model(self.directory / ROWS_INPUT)))
        if STATE_INPUT in inputs.files:
            plan = replace(plan, state=OptimizerState.read(self.directory / STATE_INPUT))
        return replace(plan, weights=weights)

    def _earlier_history(self) -> History:
        history = History()
        history.load(self.directory / EVENTS_FILE, MAX_EPOCHS)  # a restart drops the later epochs
        return history

    async def _connect_and_drive(
        self, plan: Plan[RecipeTask], stream: EventStream, page: RunPage
    ) -> None:
        peer = self._peer
        if peer is None:
            await super()._connect_and_drive(plan, stream, page)
            return
        least = plan.task.recipe.cluster.min_workers
        members = peer.coordinator.members
        peer.show_run(page.facts)
        page.waits_for = lambda: missing_peers(
            members.current.values(), plan.run, RECIPE_TASK, least, 1
        )
        await peer.maps.wait_for_newer(0, peer.config.cluster.timeout)
        while not await peer.coordinator.changes.until(
            lambda: page.waits_for() is None or plan.run in peer.view.map.runs, POLL_INTERVAL
        ):
            pass
        await self._drive(Driver, plan, plan.task.recipe, peer, stream)


def _open_dataset(inputs: StoredInputs, name: str) -> Dataset:
    fingerprint = inputs.read(FINGERPRINT_INPUT).decode(errors="replace")
    inputs.read(DATA_PREFIX + fingerprint)  # so that it cannot name other data in the cache
    dataset = Dataset.open(fingerprint, lambda digest: inputs.read(DATA_PREFIX + digest), name)
    return replace(
        dataset, schema=DatasetManifest.from_bytes(inputs.read(MANIFEST_INPUT)).data_schema
    )


if __name__ == "__main__":
    run_driver(partial(drive_on_host, RecipeSuccessor))

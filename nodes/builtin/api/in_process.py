"""Trains a recipe on one peer in the calling process, for callers that fit many small models."""

from __future__ import annotations

import secrets
import tempfile
import warnings
from functools import partial
from pathlib import Path
from typing import Any

from nodes.builtin.api.library import Runner
from nodes.builtin.data.readers.in_memory import InMemoryData
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.driver.sanity_checks import find_dense_only_keys
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.learning.backend import RecipeBackend
from nodes.run import Peers, driver_config, flatten
from paramserver.base import new_identity, record_echo, suppress_echo
from paramserver.errors import ConfigurationError
from paramserver.files import private_cache
from paramserver.launch import LOOPBACK
from paramserver.monitor import RunPage
from paramserver.peer import Peer
from paramserver.training import Driver, EventStream, Plan
from paramserver.worker import WorkerRole
from paramserver_kernels.factory import open_optimizer_device


class _Session(TrainingSession):
    """A session whose driver's peer is also the only shard and the only worker."""

    def _connect(self, peers: Peers) -> None:
        """Check that the run asks for only one local peer, which is this process.

        No other process is started, because that would take longer than training a small model.
        """
        if len(peers.job.commands) > 1 or peers.job.config.on != "local":
            raise ConfigurationError(
                "an estimator has one local peer: use paramserver.train for more"
            )

    async def _connect_and_drive(
        self, plan: Plan[RecipeTask], stream: EventStream, page: RunPage
    ) -> None:
        recipe = plan.task.recipe
        device = plan.task.recipe.device
        peer = Peer(
            driver_config(recipe, LOOPBACK),
            new_identity("peer-0"),
            secrets.token_bytes(32),
            shard=True,
            role=WorkerRole(RecipeBackend(device, dataset=plan.task.dataset)),
            open_optimizer_device=partial(open_optimizer_device, device.select, device.target_cpu),
        )
        async with peer.running():
            await self._drive(Driver, plan, recipe, peer, stream)


class _Runner(Runner):
    _caller = "paramserver.sklearn"
    _session = _Session


def train_in_process(data: InMemoryData, **overrides: Any) -> TrainedModel:
    """Train like `paramserver.train` with one peer, but print nothing and leave no files behind.

    Warnings, and notices about the data's columns, are issued as `UserWarning` instead.
    """
    with tempfile.TemporaryDirectory(prefix="paramserver-fit-") as name:
        directory = Path(name)
        overrides = {"cluster.peers": 1, **overrides}
        with (
            suppress_echo(),
            record_echo() as lines,
            private_cache(directory / "cache"),
            _Runner(data=data, output=directory / "run", progress=False, **overrides) as runner,
        ):
            if flatten(runner.result.settings or {}).get("model.weights") is not None:
                # Fine-tuning relies on its notes about what differs between the model and the data.
                raise ConfigurationError(
                    "model.weights: an estimator trains from scratch: fine-tune with paramserver.train"
                )
            trained = runner.train().model  # it outlives its file
    notices = [line.removeprefix("warning: ") for line in lines if line.startswith("warning: ")]
    if trained.schema.tabular is not None:
        notes = load_pipeline(trained.schema.tabular).notes
        notices = [*(one for one in notices if not one.endswith(notes)), *notes]
    notices += find_dense_only_keys(trained.model.config, overrides)
    for notice in dict.fromkeys(notices):
        warnings.warn(notice, stacklevel=4)  # at the call of an estimator's `fit`
    return trained

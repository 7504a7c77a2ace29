"""What is known of a run before it starts, and of one that resumes from a checkpoint."""

from __future__ import annotations

import secrets
import shlex
import time
from dataclasses import dataclass
from pathlib import Path

from nodes.data import Dataset, Schema
from nodes.models import Model
from nodes.models.layers import BatchNorm
from nodes.pretraining.plan import Pretraining
from nodes.recipe.config import Recipe
from nodes.recipe.loading import AUTH_FILE
from paramserver.base.arrays import Floats
from paramserver.checkpoint.files import CHECKPOINTS_DIR, Checkpoint, list_checkpoints
from paramserver.client.capture import TableState
from paramserver.config.sections import MAX_MICROBATCHES
from paramserver.errors import ConfigurationError
from paramserver.spec.run import EarlyStoppingSpec, PretrainedLayer, RunSpec
from paramserver.spec.table import Combine, Optimizer, TableSpec

ADDED = Optimizer(name="sgd", learning_rate=1.0)
"""The table's optimizer if workers train locally: it subtracts their pushes from the weights."""
MICROBATCHES_OF_PASS = 4
"""Microbatches of a solver's pass for each worker: quick workers share those that a slow one does not do."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A checkpoint to resume from as this attempt, with its weights and optimizer state in memory.

    ``schema`` is what its model knows of the data; arrays given in memory say less. ``batch_size`` is
    the minibatch to go on with. ``changed`` has the keys that differ from the checkpoint's recipe, as
    ``--set`` takes them.
    """

    checkpoint: Checkpoint
    table: TableState
    schema: Schema
    attempt: int
    batch_size: int
    changed: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Plan:
    """All that is known of a run before it starts.

    ``untrained_loss`` is the loss that its training should come below, ``join`` the address of the
    cluster's coordinator that the command line named. A new run begins with ``weights`` [size], random
    ones if None.
    """

    recipe: Recipe
    dataset: Dataset
    model: Model
    run: str
    pretraining: Pretraining | None = None
    resume: Resume | None = None
    untrained_loss: float | None = None
    join: str | None = None
    weights: Floats | None = None

    def spec(
        self, *, workers: int, min_workers: int, min_shards: int, microbatches: int | None = None
    ) -> RunSpec:
        """Return what the cluster is told; ``workers`` is how many the run starts with.

        The ``microbatches`` of a step are given if an earlier attempt had some. If the run resumes, the
        checkpoint decides what must stay as it was: seed, data, table, microbatches.
        """
        if self.resume is None:
            return self._fresh(
                self._microbatches(workers, microbatches), workers, min_workers, min_shards
            )
        old = self.resume.checkpoint.spec
        spec = self._fresh(old.table.microbatches, workers, min_workers, min_shards)
        new = (
            "staleness",
            "local_optimizer",
            "pull_every",
            "epochs",
            "untrained_loss",
            "early_stopping",
            "workers",
            "min_workers",
            "min_shards",
            "timeout",
            "recovery_timeout",
            "recipe",
        )
        return old.model_copy(
            update={
                **{key: getattr(spec, key) for key in new},
                "table": old.table.model_copy(update={"optimizer": spec.table.optimizer}),
                "batch_size": self.resume.batch_size,
                "attempt": self.resume.attempt,
                "resumed": True,
                "driver": None,
            }
        )

    def command_to_go_on(self, folder: Path, *options: str) -> str | None:
        """Return the command that resumes the run, whose folder this is; None without a checkpoint.

        Until this attempt has a checkpoint of its own, the command repeats what it changed.
        """
        saved, resume = list_checkpoints(folder / CHECKPOINTS_DIR), self.resume
        place, changed = folder, tuple[str, ...]()
        if resume is not None and not list_checkpoints(folder / CHECKPOINTS_DIR, resume.attempt):
            changed = resume.changed
            if not saved or saved[0].name != resume.checkpoint.directory.name:
                place = resume.checkpoint.directory
        elif not saved:
            return None
        command = ["paramserver", "train", "--resume", str(place)]
        if self.join is not None:
            command += ["--join", self.join]
        credentials = self.recipe.cluster.zookeeper.auth_file
        if credentials is not None and "--peers" not in options:  # local peers need no ZooKeeper
            command += ["--set", f"{AUTH_FILE}={credentials}"]
        given = {option.partition("=")[0] for option in options}
        for one in changed:
            command += ["--set", one] if one.partition("=")[0] not in given else []
        return shlex.join([*command, *options])

    def _microbatches(self, workers: int, before: int | None) -> int:
        """Return how many microbatches a step has; ``before`` is the number of an earlier attempt."""
        train = self.recipe.train
        if self.recipe.consistency != "bsp":
            return 1
        if train.microbatches is not None or before is not None:
            return train.microbatches or before or 1
        if train.solver is None:
            return workers
        most = min(MAX_MICROBATCHES, _even(self.dataset.examples, train.batch_size))
        return min(MICROBATCHES_OF_PASS * workers, most)

    def _fresh(self, microbatches: int, workers: int, min_workers: int, min_shards: int) -> RunSpec:
        recipe = self.recipe
        train = recipe.train
        bsp = recipe.consistency == "bsp"
        if any(isinstance(layer, BatchNorm) for layer in self.model.layers):
            if not bsp:
                raise ConfigurationError(
                    'model.layers: batch_norm needs consistency = "bsp": late changes of its running '
                    "moments add up; layer_norm has none"
                )
            if train.batch_size < 2 * microbatches:
                raise ConfigurationError(
                    f"train.batch_size: {train.batch_size} in {microbatches} microbatches leaves batch_norm single "
                    f"examples: set {2 * microbatches} or more, or fewer train.microbatches"
                )
        optimizer, epochs = train.build_optimizer(), train.epochs
        layers: tuple[PretrainedLayer, ...] = ()
        if self.pretraining is not None:
            updates = -(-self.dataset.examples // (train.batch_size * train.local_steps))
            optimizer = self.pretraining.schedule(optimizer, updates)
            epochs += self.pretraining.epochs
            layers = self.pretraining.layers()
            chains = [one.chains.shape[0] for one in self.pretraining.stages if one.chains]
            if min(chains, default=microbatches) < microbatches:
                raise ConfigurationError(
                    f"pretrain.chains: {chains[0]} cannot be shared by the {microbatches} microbatches of a step: "
                    "set more chains, or train.microbatches"
                )
        local = optimizer if recipe.mode in ("delta", "average") else None
        solves = train.solver is not None
        combine: Combine = "mean" if recipe.mode == "average" else "update"
        return RunSpec(
            name=self.run,
            seed=recipe.seed,
            table=TableSpec(
                size=self.model.size,
                optimizer=optimizer if local is None and not solves else ADDED,
                consistency=recipe.consistency,
                microbatches=microbatches,
                combine="solver" if solves else combine,
                state=self.model.state,
            ),
            staleness=recipe.staleness,
            batch_size=_even(self.dataset.examples, train.batch_size)
            if solves
            else train.batch_size,
            local_steps=train.local_steps if not solves else 1,
            local_optimizer=local,
            pull_every=(train.pull_every or train.local_steps)
            if recipe.mode == "downpour"
            else None,
            epochs=epochs,
            pretraining=layers,
            examples=self.dataset.examples,
            test_examples=len(self.dataset.test_x),
            validation_examples=len(self.dataset.validation_x),
            early_stopping=EarlyStoppingSpec(**recipe.early_stopping.model_dump()),
            untrained_loss=self.untrained_loss,
            data_fingerprint=self.dataset.fingerprint(),
            workers=workers,
            min_workers=min_workers,
            min_shards=min_shards,
            timeout=recipe.cluster.timeout,
            recovery_timeout=recipe.cluster.recovery_timeout,
            resumed=self.weights is not None,
            recipe=recipe.dump(),
        )


def _even(examples: int, most: int) -> int:
    """Return the size of the fewest minibatches of about one size, with so many examples at ``most``.

    A solver would fit its weights to a few examples that are left over.
    """
    minibatches = -(-examples // most)
    return -(-examples // minibatches)


def name_run(recipe: str) -> str:
    """Return a fresh run's name: recipe, local time and four random letters."""
    return f"{recipe}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"

"""Adapts a recipe, with its dataset and model, to the `Task` interface through which runs train."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodes.builtin.data import Dataset, Schema
from nodes.builtin.data.blocks.serving import BlockFiles
from nodes.builtin.data.images.augmentation import with_augmentation
from nodes.builtin.driver.sanity_checks import sample_loss, untrained_loss
from nodes.builtin.inference.baseline import find_warnings
from nodes.builtin.inference.metric_state import MetricState, deserialize_state, merge_states
from nodes.builtin.inference.metrics import compute_metrics
from nodes.builtin.learning.class_weights import resolve_class_weights
from nodes.builtin.models.file import DATA_KEY, read_model, write_model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.config import Recipe
from nodes.errors import DataError, ModelError
from nodes.run import resume_options
from paramserver.base import Floats
from paramserver.checkpoint import Checkpoint
from paramserver.config import (
    BATCH_NORM_EXAMPLES,
    MAX_MICROBATCHES,
    EarlyStoppingSpec,
    Optimizer,
    TableRunSpec,
    parse_table_spec,
)
from paramserver.errors import BadCheckpoint, ConfigurationError
from paramserver.scheduler import exploded
from paramserver.training import MAX_PROBED_PARAMETERS, Plan, RowReader, RunSolver

if TYPE_CHECKING:
    from paramserver.training import PeerContext

LISTS = ("classes", "confusion", "targets")
MAX_LIST_ROWS = 200
"""The most rows of a list of metrics, such as the confusion matrix, in a run's result.

Longer lists are omitted; ``paramserver evaluate --json`` has them.
"""
APPLY_DELTA = Optimizer(name="sgd", learning_rate=1.0)
"""The shards' optimizer when workers train locally: it subtracts each push from the weights."""
SOLVER_MICROBATCHES_PER_WORKER = 4
"""The default number of microbatches per worker in a solver's pass over the data.

With several each, fast workers can take over a straggler's share.
"""


class RecipeTask:
    """Trains the model that a recipe describes; implements `paramserver.training.task.Task`.

    Attributes:
        recipe: The run's settings.
        dataset: Its training, validation and test data.
        pretraining: Its layer-wise pretraining schedule, which may be empty.
        model: The model to train.
        class_weights: The factor of each class in the loss, if the recipe sets any.

    Raises:
        UserError: The recipe's model does not fit the dataset.
    """

    def __init__(self, recipe: Recipe, dataset: Dataset) -> None:
        self.recipe = recipe
        self.dataset = with_augmentation(dataset, recipe.data.augment)
        self.pretraining = Pretraining(recipe.model, recipe.pretrain, dataset)
        self.model = self.pretraining.model
        self.class_weights = resolve_class_weights(recipe.train.class_weights, dataset)

    @cached_property
    def untrained_loss(self) -> float | None:
        """The loss of an untrained model, with which later losses are compared to detect divergence.

        It is None if the model's loss function has no such reference.
        """
        return untrained_loss(self.model, self.dataset, self.recipe.seed, self.class_weights)

    def start_from(self, weights: Floats) -> None:
        """Increase `untrained_loss` to the loss of a warm start's ``weights``, if that is greater.

        A trained model can be far worse on new data than an untrained one, without having diverged.
        """
        if self.untrained_loss is not None and self.model.size <= MAX_PROBED_PARAMETERS:
            loss = sample_loss(self.model, self.dataset, weights)
            self.untrained_loss = max(self.untrained_loss, loss if math.isfinite(loss) else 0.0)

    def plan(
        self, run: str, join: str | None = None, peer_file: Path | None = None
    ) -> Plan[RecipeTask]:
        """Return the plan of a new run; `resume_options` describes the other arguments."""
        checkpoint = self.recipe.checkpoint
        return Plan(
            self,
            run,
            checkpoint.interval,
            checkpoint.keep,
            cluster_options=resume_options(self.recipe, join, peer_file),
            restores_best=self.recipe.early_stopping.restore_best,
            model_info=self.model_info,
        )

    def model_info(self) -> bytes:
        """Return the dataset's serialized manifest, including the schema to store with the model."""
        dataset = self.dataset
        return dataset.manifest.model_copy(update={"data_schema": dataset.schema}).to_bytes()

    def spec(self, name: str, workers: int, microbatches: int | None) -> TableRunSpec:
        """Translate the recipe into a run specification; see `Task.spec`."""
        recipe = self.recipe
        train = self.recipe.train
        examples = self.dataset.examples
        solves = train.solver is not None
        batch_size = train.batch_size
        if solves:
            batch_size = _balanced_batch_size(examples, batch_size)
        microbatches = self._choose_microbatches(workers, batch_size, microbatches)
        self._check_microbatches(microbatches)
        optimizer = self._build_optimizer()
        trains_locally = recipe.mode != "gradient"
        shard_optimizer = APPLY_DELTA if trains_locally or solves else optimizer
        stopping = recipe.early_stopping  # restored weights are tested by the driver
        table = {
            "size": self.model.size,
            "optimizer": shard_optimizer,
            "consistency": recipe.consistency,
            "microbatches": microbatches,
            "combine": "solver" if solves else "update",
            "state": self.model.state,
            "min_slice_bytes": recipe.cluster.min_slice_bytes,
            "compression": train.build_compression(),
            "rows": self.model.row_specs(recipe.seed),
            "row_slices": train.row_slices,
        }
        return TableRunSpec(
            name=name,
            seed=recipe.seed,
            table=parse_table_spec("model", table),
            staleness=recipe.staleness,
            batch_size=batch_size,
            min_examples=self.min_examples,
            elastic_microbatches=train.microbatches is None and self._may_change_microbatches,
            local_steps=train.first_local_steps if not solves else 1,
            auto_local_steps=train.local_steps == "auto",
            local_optimizer=optimizer if trains_locally else None,
            epochs=train.epochs + self.pretraining.epochs,
            pretraining=self.pretraining.layers(),
            examples=examples,
            test_examples=0 if stopping.restore_best else len(self.dataset.test),
            validation_examples=len(self.dataset.validation),
            early_stopping=EarlyStoppingSpec(**stopping.model_dump(exclude={"restore_best"})),
            untrained_loss=self.untrained_loss,
            data_fingerprint=self.dataset.fingerprint(),
            min_in_use=recipe.cluster.min_in_use,
            timeout=recipe.cluster.timeout,
            recovery_timeout=recipe.cluster.recovery_timeout,
            progress_timeout=recipe.cluster.progress_timeout,
            recipe=recipe.dump(),
        )

    def _choose_microbatches(self, workers: int, batch_size: int, requested: int | None) -> int:
        """Return the number of microbatches in a step. By default, each worker gets one."""
        train = self.recipe.train
        if self.recipe.consistency != "bsp":
            return 1
        if requested:
            return requested
        if train.microbatches:
            return train.microbatches
        count = workers
        if train.solver is not None:
            count = min(SOLVER_MICROBATCHES_PER_WORKER * workers, MAX_MICROBATCHES, batch_size)
        if self.min_examples > 1:
            count = min(count, max(batch_size // self.min_examples, 1))
        return count

    def _build_optimizer(self) -> Optimizer:
        """Return the recipe's optimizer, with a schedule that includes any pretraining."""
        recipe = self.recipe
        train = recipe.train
        updates = recipe.scheduled_train.updates_per_epoch(self.dataset.examples)
        optimizer = self.pretraining.schedule(train.build_optimizer(), updates)
        if recipe.consistency == "bsp" and recipe.mode == "gradient":
            # Only the shards see a whole step. Otherwise a worker has a whole minibatch, and clips it.
            limits = {"clip_value": train.clip_value, "clip_norm": train.clip_norm}
            optimizer = optimizer.model_copy(update=limits)
        return optimizer

    @property
    def _fixed_microbatches(self) -> int | None:
        """The user's number of microbatches, or None if there is none or the run is asynchronous."""
        return self.recipe.train.microbatches if self.recipe.consistency == "bsp" else None

    @property
    def min_examples(self) -> int:
        """The fewest examples in a microbatch or a share; see `TableRunSpec.min_examples`."""
        if self._fixed_microbatches or not self.model.uses_batch_statistics:
            return 1
        return BATCH_NORM_EXAMPLES * self.recipe.train.gradient_chunks

    def batch_norm_warnings(self) -> list[str]:
        """Return a warning if the user's settings leave batch normalization too few examples."""
        train = self.recipe.train
        parts = (self._fixed_microbatches or 1) * train.gradient_chunks
        examples = train.batch_size // parts
        if not self.model.uses_batch_statistics or parts == 1 or examples >= BATCH_NORM_EXAMPLES:
            return []
        return [
            f"warning: batch_norm sees only {examples} examples at a time, and fewer than "
            f"{BATCH_NORM_EXAMPLES} can cost accuracy: raise train.batch_size, or lower "
            "train.microbatches or train.gradient_chunks"
        ]

    @property
    def _may_change_microbatches(self) -> bool:
        """True if the number of microbatches affects only rounding and batch statistics."""
        recipe = self.recipe
        if recipe.consistency != "bsp" or recipe.mode != "gradient":
            return False
        if recipe.train.solver is not None:
            return False
        return not any(stage.chains for stage in self.pretraining.stages)

    def _check_microbatches(self, microbatches: int) -> None:
        """Raise `ConfigurationError` if a step cannot be split into this many microbatches."""
        batch_size = self.recipe.train.batch_size
        if self.model.uses_batch_statistics:
            if self.recipe.consistency != "bsp" and self.recipe.mode != "delta":
                raise ConfigurationError(
                    "model.layers: stale gradients would corrupt the running statistics of "
                    'batch_norm: use the mode "delta", consistency = "bsp", or layer_norm'
                )
            if batch_size < 2 * microbatches:
                raise ConfigurationError(
                    f"train.batch_size: batch_norm needs 2 examples per microbatch, and {batch_size} "
                    f"in {microbatches} microbatches is fewer: set {2 * microbatches} or more, or "
                    "lower train.microbatches"
                )
            chunks = self.recipe.train.gradient_chunks
            if batch_size < 2 * microbatches * chunks:
                raise ConfigurationError(
                    f"train.gradient_chunks: batch_norm needs 2 examples per chunk, and "
                    f"{batch_size} in {microbatches * chunks} chunks is fewer: set "
                    f"{batch_size // (2 * microbatches)} or less, or raise train.batch_size"
                )
        chains = [rbm.chains.shape[0] for rbm in self.pretraining.stages if rbm.chains]
        if min(chains, default=microbatches) < microbatches:
            raise ConfigurationError(
                f"pretrain.chains: {chains[0]} cannot be split over {microbatches} microbatches: "
                "raise it, or lower train.microbatches"
            )

    def blobs(self) -> Mapping[str, Path]:
        """Return the files of the dataset's manifest and blocks; see `Task.blobs`."""
        return BlockFiles(self.dataset.store)

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        """Write a model file with the recipe and the data schema; see `Task.save`."""
        recipe = json.dumps(self.recipe.dump_for_model())
        metadata = {DATA_KEY: self.dataset.fingerprint(), **metadata}
        write_model(path, weights, self.model, self.dataset.schema, recipe, metadata)

    def load(self, path: Path) -> Floats:
        """Return the weights of a model file with this task's layers."""
        try:
            saved = read_model(path)
        except ModelError as error:
            raise BadCheckpoint(str(error)) from error
        if saved.model.layout != self.model.layout:
            raise BadCheckpoint(f"{path}: its layers do not match the recipe's model")
        return saved.weights

    def has_diverged(self, weights: Floats) -> bool:
        """Return True if the loss on a sample of the training data has exploded."""
        return self.has_diverged_with_rows(weights, None)

    def has_diverged_with_rows(self, weights: Floats, rows: RowReader | None) -> bool:
        """Return True if the loss on a training sample has exploded, with sparse rows from ``rows``."""
        if self.untrained_loss is None or self.model.size > MAX_PROBED_PARAMETERS:
            return False
        return exploded(sample_loss(self.model, self.dataset, weights, rows), self.untrained_loss)

    def test_report(self, payloads: Sequence[bytes]) -> dict[str, Any]:
        """Return the model's metrics on the test set; see `Task.test_report`."""
        schema = self.dataset.schema
        metrics = compute_metrics(schema, merge_payloads(schema, payloads, len(self.dataset.test)))
        warnings = find_warnings(schema, metrics, weighted=self.class_weights is not None)
        return without_long_lists(metrics) | {"warnings": warnings}

    def solver(
        self, spec: TableRunSpec, peer: PeerContext, checkpoint: Checkpoint | None
    ) -> RunSolver | None:
        """Return the full-batch solver that ``train.solver`` names, such as L-BFGS, or None."""
        if not spec.uses_solver:
            return None
        from nodes.builtin.solvers.distributed.run import RecipeSolver

        return RecipeSolver(self.recipe.train, self.model, spec, peer, checkpoint)


def merge_payloads(schema: Schema, payloads: Sequence[bytes], examples: int) -> MetricState:
    """Merge the statistics that workers have reported of ``examples`` test examples.

    Raises:
        DataError: The statistics are malformed or incomplete.
    """
    if not all(payloads):
        raise DataError("no worker reported statistics for some test examples")
    state = merge_states([deserialize_state(payload, schema) for payload in payloads])
    if state.rows != examples * schema.positions:
        raise DataError(f"workers evaluated {state.rows:,} rows of {examples:,} test examples")
    return state


def without_long_lists(metrics: dict[str, Any]) -> dict[str, Any]:
    """Return ``metrics`` with None in place of each list of more than `MAX_LIST_ROWS` rows."""
    return metrics | {key: None for key in LISTS if len(metrics.get(key) or ()) > MAX_LIST_ROWS}


def _balanced_batch_size(examples: int, limit: int) -> int:
    """Return a batch size up to ``limit`` that splits ``examples`` into nearly equal minibatches.

    A solver would overfit a small remainder batch.
    """
    minibatches = -(-examples // limit)
    return -(-examples // minibatches)

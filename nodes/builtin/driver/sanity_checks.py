"""Checks before and after training: the baseline loss, suspicious data, and advice after divergence."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.inference.metric_state import cross_entropy
from nodes.builtin.models import Model
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.forward import HostForward
from nodes.builtin.models.layer_config import SPARSE_TYPES
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.builtin.recipe.config import TrainConfig
from nodes.errors import DataError
from paramserver.base import Floats, join_first, pluralize
from paramserver.config import CosineDecay, Ids
from paramserver.scheduler import RunDocument, epoch_ends, exploded, exploded_since_pretraining
from paramserver.training import MAX_PROBED_PARAMETERS, RowReader

SAMPLE_ROWS = 64
"""Number of training rows on which `sample_loss` is measured."""
MAX_LISTED_NAMES = 5
ROW_OPTIMIZER_KEYS = {
    "optimizer": "name",
    **{key: key for key in ("learning_rate", "warmup", "beta1", "beta2", "epsilon")},
    **{key: key for key in ("weight_decay", "l1")},
}
"""The keys of `train` that do not reach sparse rows, with their equivalents in a layer's optimizer."""


def untrained_loss(
    model: Model, dataset: Dataset, seed: int, class_weights: Floats | None = None
) -> float | None:
    """Return the reference loss for divergence detection, or None for an unusual loss function.

    The reference is the loss of the best constant prediction, or the loss of the initial weights if
    that is greater. The latter happens with unstandardized features.
    """
    (head, *others) = model.heads
    usual = head.loss in ("cross_entropy", "mean_squared_error")
    if others or not usual or head.weight * model.positions != 1:
        return None
    if dataset.task == "classification":
        counts = dataset.train.class_totals() * (1.0 if class_weights is None else class_weights)
        shares = counts[counts > 0] / counts.sum()
        constant = float(-(shares * np.log(shares)).sum())
    else:
        constant = float(np.mean(dataset.manifest.targets.variance))
    if model.size > MAX_PROBED_PARAMETERS:
        return constant
    found = max(constant, sample_loss(model, dataset, model.initial_weights(seed)))
    return found if math.isfinite(found) else None


class _SparseTable(NamedTuple):
    """One sparse table, whose rows come from a `RowReader`. Without a reader, all rows are zero."""

    reader: RowReader | None
    name: str
    dim: int

    def lookup(self, ids: Ids) -> Floats:
        if self.reader is None:
            return np.zeros((len(ids), self.dim), np.float32)
        return self.reader.read(self.name, ids)


def sample_loss(
    model: Model, dataset: Dataset, weights: Floats, reader: RowReader | None = None
) -> float:
    """Return the mean loss of ``weights`` on `SAMPLE_ROWS` rows of the first training block.

    Without a `reader`, sparse tables count as empty.
    """
    available = dataset.train.blocks[0].rows
    rows = np.linspace(0, available - 1, min(SAMPLE_ROWS, available))
    x, y = dataset.buffers(len(rows))
    ids = dataset.batch(rows.astype(np.int64), x, y)
    tables = {
        name: _SparseTable(reader, name, spec.dim) for name, spec in model.sparse_tables.items()
    }
    with np.errstate(all="ignore"):
        outputs = HostForward(model, weights, tables)(x, ids)
        if dataset.task == "classification":
            return float(cross_entropy(outputs.reshape(y.size, -1), y.reshape(-1)).mean())
        return float(np.square(outputs - y).mean())


def suggest_learning_rate(
    state: RunDocument, untrained: float | None, pretrain: PretrainConfig
) -> tuple[str, float]:
    """Return the key and the value of a lower learning rate, for resuming a run that diverged."""
    ends = [(end.get("pretraining"), end["metrics"].get("loss")) for end in epoch_ends(state)]
    if state["pretraining"] is not None or exploded_since_pretraining(ends, untrained):
        return "pretrain.learning_rate", min(pretrain.learning_rate) / 10
    return "train.learning_rate", rate_after_divergence(state, untrained)


def rate_after_divergence(state: RunDocument, untrained: float | None) -> float:
    """Return a learning rate with which to resume a run that diverged.

    If the last stable epochs had a lower rate than the final one, return that lower rate. Otherwise
    return a tenth of the final rate.
    """
    ends = [
        end
        for end in epoch_ends(state)
        if end.get("pretraining") is None and not exploded(end["metrics"].get("loss"), untrained)
    ]
    last = float(state["learning_rate"])
    good = min((float(end["learning_rate"]) for end in ends[-2:]), default=last)
    return good if good < last else last / 10


def check_data(dataset: Dataset, batch_size: int) -> list[str]:
    """Return warnings about likely mistakes in a dataset or its batch size.

    Raises:
        DataError: Every training row has the same label, so there is nothing to learn.
    """
    name = dataset.name
    lines = []
    if not dataset.schema.inherited and (label := _constant_label(dataset)) is not None:
        raise DataError(
            f"{name}: the label is {label} in every training row, so there is nothing to learn: is "
            "data.label the right column?"
        )
    if dataset.task != "classification":
        names = dataset.schema.labels or dataset.schema.target_names or range(dataset.outputs)
        constant = np.equal(dataset.manifest.targets.minimum, dataset.manifest.targets.maximum)
        if numbers := [str(names[number]) for number in np.flatnonzero(constant)]:
            which = join_first(numbers, MAX_LISTED_NAMES)
            lines.append(f"{name}: target {which} is the same in every training row")
    elif dataset.schema.positions == 1 and 2 * dataset.outputs > max(len(dataset.train), 20):
        lines.append(
            f"{name}: the label has {dataset.outputs:,} classes in {len(dataset.train):,} training "
            'rows: if it is continuous, set data.task = "regression"'
        )
    elif len(dataset.test) and dataset.schema.positions == 1:
        rows = dataset.train.class_counts()
        tested = dataset.test.class_counts()
        few = np.flatnonzero((rows > 0) & (tested == 0))
        if len(few):
            named = join_first([dataset.schema.labels[code] for code in few], MAX_LISTED_NAMES)
            most = pluralize(int(rows[few].max()), "training row")
            lines.append(
                f"{name}: no test row is of class {named} ({most}): the test says nothing about it"
                if len(few) == 1
                else f"{name}: no test row is of {len(few):,} classes ({named}; {most} at most): the "
                "test says nothing about them"
            )
        unseen = np.flatnonzero((rows == 0) & (tested > 0))
        if len(unseen):
            named = join_first([dataset.schema.labels[code] for code in unseen], MAX_LISTED_NAMES)
            lines.append(f"{name}: only held-out rows are of class {named}: it cannot be learned")
    if batch_size > dataset.examples:
        lines.append(
            f"train.batch_size = {batch_size} is more than there are training rows "
            f"({dataset.examples:,}): each epoch is one step on all of them; a smaller one gives more "
            "steps"
        )
    return lines


def check_schedule(train: TrainConfig, examples: int) -> list[str]:
    """Return a warning if a run outlasts its cosine schedule, or if local steps cut its schedule short.

    ``train`` is `Recipe.scheduled_train`.
    """
    rate = train.learning_rate
    steps = train.epochs * train.updates_per_epoch(examples)
    end = rate.steps if isinstance(rate, CosineDecay) else 0
    if isinstance(rate, tuple):
        end = rate[-1][0]
    if train.local_steps != 1 and not train.solver and steps < end:
        return [
            f"with local steps in BSP, the learning rate's schedule counts pushes, so this run ends "
            f"after {steps:,} of its {end:,} updates: shorten train.learning_rate and train.warmup"
        ]
    if not isinstance(rate, CosineDecay) or train.solver or steps < 1.5 * rate.steps:
        return []
    return [
        f"the learning rate stays at {rate.end:g} after {rate.steps:,} of {steps:,} steps: "
        f"--set train.learning_rate.steps={steps} stretches its schedule"
    ]


def find_dense_only_keys(model: ModelConfig, keys: Iterable[str]) -> list[str]:
    """Warn of each `train` key in ``keys`` that has no effect on the model's sparse layers.

    The result has one line for each such key.
    """
    layers = model.layers
    sparse = [index for index, layer in enumerate(layers) if layer.type in SPARSE_TYPES]
    reach = "the bias" if len(sparse) == len(layers) else "the dense weights"
    lines = []
    keys = list(keys)
    for key in keys:
        section, _, rest = key.partition(".")
        if section == "train" and (name := ROW_OPTIMIZER_KEYS.get(rest.partition(".")[0])):
            others = [f"model.layers.{index}.optimizer.{name}" for index in sparse]
            if others and set(others).isdisjoint(keys):
                how = ' (with the optimizer "ftrl")' if name == "l1" else ""
                lines.append(
                    f"{key}: applies only to {reach} of this model; for the weights of its "
                    f"ids, use {join_first(others)}{how}"
                )
    return lines


def _constant_label(dataset: Dataset) -> str | None:
    """Return the label that all training rows share; None if they differ."""
    if dataset.task == "classification":
        there = np.flatnonzero(dataset.train.class_counts())
        return dataset.schema.labels[int(there[0])] if len(there) == 1 else None
    targets = dataset.manifest.targets
    scale = dataset.schema.target
    if targets.minimum != targets.maximum:
        return None
    own = targets.minimum if scale is None else scale.inverse(np.array(targets.minimum))
    return ", ".join(f"{value:g}" for value in own)

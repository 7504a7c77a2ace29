"""Chooses the default model and training settings for examples with ids, from the size of the data."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.recipe.dense_defaults import (
    LARGE_ROWS,
    MAX_EXAMPLES,
    MAX_TINY_EPOCHS,
    MIN_EPOCHS,
    MIN_STEPS,
    STEPS_PER_EPOCH,
    DataSize,
    default_model,
    default_training,
    round_setting,
)
from paramserver.config import KEY_BYTES, MAX_PUSH_BYTES

BATCH_RANGE = (32, 1024)
LARGE_BATCH = 4096
MAX_EPOCHS = 15
MAX_WARM_START_EPOCHS = 3
"""The default limit for a warm start. More passes over one day's data would outweigh all earlier data,
and that day has too few validation rows for early stopping to notice.
"""
PATIENCE = 3
"""The patience of early stopping. It is short because the weights of rare ids overfit quickly."""
RATE_SCALE = 0.35
"""AdaGrad's learning rate for two classes and an example of unit length."""
PRIOR = {"classification": 2.0, "regression": 16.0, "multilabel": 2.0}
"""The number of examples whose squared gradients AdaGrad's accumulator starts with, by task.

Without this prior, the first example with an id would move that id's weight by the full learning rate.
"""
USUAL_EPOCHS = 6
"""The number of epochs that `RATE_SCALE` and `PRIOR` suit for two classes.

Seeing each example k times multiplies AdaGrad's gradients by k, and its accumulator too. A single
pass therefore gets as far with sqrt(k) times the rate and a k-th of the prior. A number, or one of many
classes, tells more per example, and does better in a single pass without that correction.
"""
EMBEDDING_UNITS = 16
EMBEDDING_RATE = 0.02
SAMPLE_ROWS = 1024


@dataclass(frozen=True)
class IdSize:
    """The measurements of a dataset with ids from which the defaults are computed.

    Attributes:
        dense: The numbers of rows and outputs, and the measurements of the dense features.
        entries: The mean number of ids of an example.
        norm: The root mean square of an example's Euclidean length.
    """

    dense: DataSize
    entries: float
    norm: float

    @classmethod
    def of(cls, dataset: Dataset) -> IdSize:
        """Return the sizes from which the defaults are chosen, for a dataset with id features."""
        count = min(dataset.examples, SAMPLE_ROWS)
        ids = dataset.batch(np.arange(count), *dataset.buffers(count))
        assert ids is not None
        norm = math.sqrt(np.square(ids.values, dtype=np.float64).sum() / count)
        return cls(DataSize.of(dataset), max(len(ids.values) / count, 1.0), norm or 1.0)


def sparse_recipe(
    size: IdSize, given: TrainConfig, *, own_model: bool, continues: bool = False
) -> dict[str, Any]:
    """Return the default `model` and `train` sections of a recipe for a dataset that has ids.

    The model is linear in the ids. If there are dense features too, the model also has a network that
    reads those features and the ids' embeddings (Wide & Deep: Cheng et al. 2016).

    Args:
        size: The measurements of the dataset.
        given: The recipe's `train` section before the defaults are filled in. The epochs and batch size
            that the user set there are kept.
        own_model: True if the user has supplied a model, which will replace the model that this
            function chooses.
        continues: True if training starts from the rows of a trained model.
    """
    dense = size.dense
    chosen = _schedule(size, given, continues=continues)
    train = default_training(dense, given.model_copy(update=chosen), own_model=own_model)
    # Each entry moves the output by the rate times its value; more classes need larger logits.
    classes = dense.outputs if dense.task == "classification" else 2
    rate = RATE_SCALE * math.sqrt(math.log2(max(classes, 2))) / size.norm
    prior = PRIOR[dense.task] * size.norm**2 / size.entries
    prior /= dense.outputs**2 if dense.task == "multilabel" else 1  # a mean over the classes
    is_binary = (dense.task, dense.outputs) == ("classification", 2)
    repeats = USUAL_EPOCHS if is_binary and chosen["epochs"] == 1 else 1

    def adagrad(rate: float) -> dict[str, Any]:
        keys = {"learning_rate": rate * math.sqrt(repeats), "initial_accumulator": prior / repeats}
        optimizer = {"name": "adagrad"} | {key: round_setting(value) for key, value in keys.items()}
        # Later data may come in smaller minibatches, whose mean would give each example more weight.
        return {"optimizer": optimizer, "gradient_reduction": "sum"}

    layers: list[dict[str, Any]] = [{"name": "linear", "type": "sparse_linear", **adagrad(rate)}]
    if not dense.features:
        return {"model": {"layers": layers}, "train": train | {"l1": 0.0}}
    bag = {"type": "embedding_bag", "units": EMBEDDING_UNITS, **adagrad(EMBEDDING_RATE)}
    layers += [
        {"name": "embeddings", **bag},
        {"type": "concatenate", "inputs": ["embeddings", "input"]},
        *default_model(dense)["layers"][:-1],
        {"name": "deep", "units": dense.outputs, "activation": "identity"},
        {"type": "add", "inputs": ["linear", "deep"]},
    ]
    return {"model": {"layers": layers, "init": "lecun"}, "train": train}


def _schedule(size: IdSize, given: TrainConfig, *, continues: bool) -> dict[str, int]:
    """Return the default batch size and number of epochs for a sparse model.

    The batches are larger than for dense data, because each step of a sparse model costs more.
    """
    rows = size.dense.rows
    least = given.microbatches or 1
    batch_size = 1 << max(round(math.log2(rows / STEPS_PER_EPOCH)), 0)
    batch_size = min(max(batch_size, BATCH_RANGE[0]), BATCH_RANGE[1])
    row_bytes = KEY_BYTES + 4 * size.dense.outputs
    if size.dense.features > 0:
        row_bytes += KEY_BYTES + 4 * EMBEDDING_UNITS
    fitting = int(MAX_PUSH_BYTES / 2 / (size.entries * row_bytes))  # even if no id repeats
    batch_size = max(min(batch_size if rows < LARGE_ROWS else LARGE_BATCH, fitting, rows), least)
    epochs = min(max(math.ceil(MAX_EXAMPLES / rows), MIN_EPOCHS), MAX_EPOCHS)
    epochs = max(epochs, min(math.ceil(MIN_STEPS * batch_size / rows), MAX_TINY_EPOCHS))
    epochs = min(epochs, MAX_WARM_START_EPOCHS) if continues else epochs
    chosen = {"batch_size": batch_size, "epochs": epochs}
    return chosen | given.model_dump(include=given.model_fields_set & chosen.keys())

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

BATCH_RANGE, LARGE_BATCH = (32, 1024), 4096
MAX_EPOCHS = 15
PATIENCE = 3
"""The patience of early stopping. It is short because the weights of rare ids overfit quickly."""
RATE_SCALE = 0.35
"""AdaGrad's learning rate for two classes and an example of unit length."""
PRIOR = {"classification": 2.0, "regression": 16.0, "multilabel": 2.0}
"""The number of examples whose squared gradients AdaGrad's accumulator starts with, by task.

Without this prior, the first example with an id would move that id's weight by the full learning rate.
"""
EMBEDDING_UNITS, EMBEDDING_RATE = 16, 0.02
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


def sparse_recipe(size: IdSize, given: TrainConfig, *, own_model: bool) -> dict[str, Any]:
    """Return the default `model` and `train` sections of a recipe for a dataset that has ids.

    The model is linear in the ids. If there are dense features too, the model also has a network that
    reads those features and the ids' embeddings (Wide & Deep: Cheng et al. 2016).

    Args:
        size: The measurements of the dataset.
        given: The recipe's `train` section before the defaults are filled in. The epochs and batch size
            that the user set there are kept.
        own_model: True if the user has supplied a model, which will replace the model that this
            function chooses.
    """
    dense = size.dense
    chosen = _schedule(size, given)
    train = default_training(dense, given.model_copy(update=chosen), own_model=own_model)
    # Each entry moves the output by the rate times its value; more classes need larger logits.
    classes = dense.outputs if dense.task == "classification" else 2
    rate = RATE_SCALE * math.sqrt(math.log2(max(classes, 2))) / size.norm
    # The shards see the mean gradient of a minibatch.
    prior = PRIOR[dense.task] * size.norm**2 / size.entries / chosen["batch_size"] ** 2
    prior /= dense.outputs**2 if dense.task == "multilabel" else 1  # a mean over the classes

    def adagrad(rate: float) -> dict[str, Any]:
        keys = {"learning_rate": rate, "initial_accumulator": prior}
        return {"name": "adagrad"} | {key: round_setting(value) for key, value in keys.items()}

    layers: list[dict[str, Any]] = [
        {"name": "linear", "type": "sparse_linear", "optimizer": adagrad(rate)}
    ]
    if not dense.features:
        return {"model": {"layers": layers}, "train": train | {"l1": 0.0}}
    bag = {"type": "embedding_bag", "units": EMBEDDING_UNITS, "optimizer": adagrad(EMBEDDING_RATE)}
    layers += [
        {"name": "embeddings", **bag},
        {"type": "concatenate", "inputs": ["embeddings", "input"]},
        *default_model(dense)["layers"][:-1],
        {"name": "deep", "units": dense.outputs, "activation": "identity"},
        {"type": "add", "inputs": ["linear", "deep"]},
    ]
    return {"model": {"layers": layers, "init": "lecun"}, "train": train}


def _schedule(size: IdSize, given: TrainConfig) -> dict[str, int]:
    """Return the default batch size and number of epochs for a sparse model.

    The batches are larger than for dense data, because each step of a sparse model costs more.
    """
    rows, least = size.dense.rows, given.microbatches or 1
    batch_size = 1 << max(round(math.log2(rows / STEPS_PER_EPOCH)), 0)
    batch_size = min(max(batch_size, BATCH_RANGE[0]), BATCH_RANGE[1])
    row_bytes = KEY_BYTES + 4 * size.dense.outputs
    row_bytes += (KEY_BYTES + 4 * EMBEDDING_UNITS) * (size.dense.features > 0)
    fitting = int(MAX_PUSH_BYTES / 2 / (size.entries * row_bytes))  # even if no id repeats
    batch_size = max(min(batch_size if rows < LARGE_ROWS else LARGE_BATCH, fitting, rows), least)
    epochs = min(max(math.ceil(MAX_EXAMPLES / rows), MIN_EPOCHS), MAX_EPOCHS)
    epochs = max(epochs, min(math.ceil(MIN_STEPS * batch_size / rows), MAX_TINY_EPOCHS))
    chosen = {"batch_size": batch_size, "epochs": epochs}
    return chosen | given.model_dump(include=given.model_fields_set & chosen.keys())

"""Chooses the default network and training settings for rows of features, from the size of the data.

`scripts/bench tables` measures the accuracy of these defaults.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.data.config import Task
from nodes.builtin.recipe.config import TrainConfig

STEPS_PER_EPOCH = 50
"""The default batch size is chosen so that an epoch has about this many steps."""
BATCH_RANGE = (8, 256)
LARGE_ROWS = 500_000
LARGE_BATCH = 1024
MAX_EPOCHS = 30
MIN_EPOCHS = 2
MIN_STEPS = 400
"""The number of steps that a tiny dataset should reach by training for more epochs."""
MAX_TINY_EPOCHS = 200
"""The most epochs that a tiny dataset gets in order to reach `MIN_STEPS`."""
MAX_EXAMPLES = 10_000_000
"""Large data gets fewer epochs, so that it trains on about this many examples."""
PATIENCE = 10
WIDE_FEATURES = 1000
"""The fewest features of wide data, such as text, which gets one hidden layer with dropout."""
WIDE_ROWS_PER_FEATURE = 50
"""The most training rows per feature with which data still counts as wide."""
WIDE_DROPOUT = 0.2
WIDE_EPOCHS = 15
MAX_FIRST_LAYER = 1 << 23
"""The most weights of the first layer, unless it would have fewer than `MIN_UNITS`."""
MIN_UNITS = 16
MAX_UNITS = 512
L1_PRIOR = 2.5
"""The L1 penalty relative to the summed loss.

Training minimizes the mean loss, so ``train.l1`` shrinks as the number of rows grows.
"""
MAX_L1 = 0.004
"""The upper limit of the default ``train.l1``."""
RATE_SCALE = 0.025
MAX_RATE = 0.01
FINAL_RATE = 0.02
"""The learning rate at the end of the schedule, relative to its start."""
UNKNOWN_MODEL_RATE = 0.002
SAMPLE_VALUES = 1 << 20


@dataclass(frozen=True)
class DataSize:
    """The measurements of a dataset from which the defaults are computed.

    Attributes:
        rows: The number of training rows.
        features: The number of features.
        outputs: The number of classes or targets.
        row_norm: The mean L1 norm of a row's features.
        task: The value of `data.task`.
    """

    rows: int
    features: int
    outputs: int
    row_norm: float
    task: Task

    @classmethod
    def of(cls, dataset: Dataset) -> DataSize:
        """Return the sizes of a dataset from which its default model and settings are chosen."""
        count = min(dataset.examples, 256, max(SAMPLE_VALUES // max(dataset.features, 1), 1))
        x, y = dataset.buffers(count)
        dataset.batch(np.arange(count), x, y)
        norm = float(np.abs(x).sum(dtype=np.float64)) / count
        return cls(dataset.examples, dataset.features, dataset.outputs, norm, dataset.task)

    @property
    def is_wide(self) -> bool:
        """True if the dataset has many features, and few training rows relative to their number."""
        return self.features >= max(WIDE_FEATURES, self.rows / WIDE_ROWS_PER_FEATURE)


def default_model(size: DataSize, *, deterministic: bool = False) -> dict[str, Any]:
    """Return the `model` section: a multilayer perceptron, without dropout if ``deterministic``."""
    if size.rows < 50_000:
        units = 64
    elif size.rows < LARGE_ROWS:
        units = 128
    else:
        units = 256
    units = min(max(units, 1 << math.ceil(math.log2(size.outputs))), MAX_UNITS)
    units = max(min(units, MAX_FIRST_LAYER // size.features), MIN_UNITS)
    dropout = {"type": "dropout", "rate": WIDE_DROPOUT}
    second = dropout if size.is_wide and not deterministic else {"units": units}
    return {"layers": [{"units": units}, second, {}], "init": "lecun"}


def default_training(size: DataSize, given: TrainConfig, *, own_model: bool) -> dict[str, Any]:
    """Return the default `train` section of a recipe: Adam with cosine decay and an L1 penalty.

    The penalty zeroes the weights of uninformative features, to which a network is otherwise far
    more sensitive than trees are (Grinsztajn et al. 2022). It also silences most hidden units for
    good, and more of them on many asynchronous workers, whose steps are longer. That costs a table
    with little noise some accuracy, but a weaker penalty costs a noisy one more.

    Args:
        size: The measurements of the dataset.
        given: The recipe's `train` section before the defaults are filled in. The learning rate
            schedule is adapted to the epochs and batch size that the user set there.
        own_model: True if the network is not `default_model`. Only conservative settings are then
            chosen.
    """
    batch_size = 1 << max(round(math.log2(size.rows / STEPS_PER_EPOCH)), 0)
    batch_size = min(max(batch_size, BATCH_RANGE[0]), BATCH_RANGE[1])
    batch_size = max(batch_size if size.rows < LARGE_ROWS else LARGE_BATCH, given.microbatches or 1)
    epochs = max(math.ceil(MAX_EXAMPLES / size.rows), MIN_EPOCHS)
    epochs = min(epochs, WIDE_EPOCHS if size.is_wide else MAX_EPOCHS)
    epochs = max(epochs, min(math.ceil(MIN_STEPS * batch_size / size.rows), MAX_TINY_EPOCHS))
    batch_size = min(batch_size, max(size.rows, given.microbatches or 1))
    chosen = {"batch_size": batch_size, "epochs": epochs}
    chosen |= given.model_dump(include=given.model_fields_set & chosen.keys())
    steps = chosen["epochs"] * math.ceil(
        size.rows / (chosen["batch_size"] * given.first_local_steps)
    )
    # Adam moves every weight by about the rate, and so a unit's input in proportion to the row norm.
    rate = min(RATE_SCALE / math.sqrt(max(size.row_norm, 1.0)), MAX_RATE)
    # With many classes, each weight has fewer rows that speak for it.
    l1 = min(L1_PRIOR / (size.rows * math.sqrt(max(size.outputs - 1, 1))), MAX_L1)
    l1 *= 2 if size.task == "regression" else 1  # the squared error's gradient has this factor
    l1 /= size.outputs if size.task == "multilabel" else 1  # its loss is a mean over the classes
    if own_model:
        rate = min(rate, UNKNOWN_MODEL_RATE)
        l1 = 0.0
    start = round_setting(rate)
    end = round_setting(rate * FINAL_RATE)
    schedule = {"kind": "cosine", "start": start, "end": end, "steps": steps}
    return {**chosen, "optimizer": "adam", "learning_rate": schedule, "l1": round_setting(l1)}


def round_setting(value: float) -> float:
    """Round to two significant digits, so that a recipe is easy to read."""
    return float(f"{value:.2g}")

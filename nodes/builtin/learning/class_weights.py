"""The weight of each class in the loss, computed from the recipe's `train.class_weights`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import numpy as np

from nodes.builtin.data import Dataset
from paramserver.base import Floats, did_you_mean, join_first
from paramserver.errors import ConfigurationError


def resolve_class_weights(
    setting: Literal["balanced"] | Mapping[str, float] | None, dataset: Dataset
) -> Floats | None:
    """Return the weight of each class as float32 [classes], or None if ``setting`` is None.

    The weights are scaled to a mean of 1 over all training rows, like sample weights, which they
    multiply. PyTorch instead divides by the weights' sum in each minibatch, which would make a step
    depend on its split into microbatches.

    Raises:
        ConfigurationError: The task is a regression, or a name is not one of the classes.
    """
    if setting is None:
        return None
    if dataset.task != "classification":
        raise ConfigurationError(
            "train.class_weights: applies only to classification with one class per row"
        )
    names = dataset.schema.labels
    counts = dataset.train.class_totals()
    if isinstance(setting, str):
        weights = 1 / np.where(counts > 0, counts, 1)
    else:
        if unknown := sorted(set(setting) - set(names)):
            raise ConfigurationError(
                f"train.class_weights: no class is named {unknown[0]!r}"
                f"{did_you_mean(unknown[0], names)}: the classes are {join_first(names)}"
            )
        weights = np.array([setting.get(name, 1.0) for name in names])
    scaled: Floats = (weights * (counts.sum() / (weights * counts).sum())).astype(np.float32)
    return scaled

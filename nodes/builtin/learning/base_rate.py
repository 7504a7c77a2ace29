"""Starts the output bias of a sparse model at the base rate of its training data.

An id without a row counts as zeros, so the bias is all that a linear model knows about a new user. Rows
learn much faster than dense weights. If the bias started at zero and 3 % of the examples were clicks,
every known row would become negative in its place, and a new user would look like the keenest of all.
"""

from __future__ import annotations

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.merging import ElementwiseMerge
from nodes.builtin.models.layers.sparse import SparseBag
from nodes.builtin.models.model import TensorSpec
from paramserver.base import Doubles, Floats

SAMPLE_ROWS = 1 << 16
"""The most rows in the sample from which the mean of each target is estimated."""
SAMPLE_VALUES = 1 << 24
"""The most feature and target values in the sample, which bounds its memory if rows are wide."""


def set_base_rate(
    weights: Floats, model: Model, dataset: Dataset, class_weights: Floats | None
) -> None:
    """Set the output bias to the best constant prediction, if the model has such a bias.

    Args:
        weights: The initial weights, float32 [model.size]; updated in place.
        model: The model.
        dataset: Its data.
        class_weights: The factor of each class in the loss, float32 [classes], if there are any.
    """
    if len(model.heads) > 1 or (bias := _output_bias(model, model.heads[0].source.vertex)) is None:
        return
    if model.loss == "cross_entropy":
        totals = dataset.train.class_totals() * (1.0 if class_weights is None else class_weights)
        logits = np.log(_smoothed(totals / totals.sum(), dataset.examples))
        # A linear layer for two classes has only the second logit, and the first is zero.
        weights[bias.span] = (logits - logits[0])[-bias.size :]
    elif model.loss == "binary_cross_entropy":
        shares = _smoothed(_mean_targets(dataset).clip(0, 1), dataset.examples)
        weights[bias.span] = np.log(shares / (1 - shares))
    elif model.loss == "mean_squared_error" and dataset.schema.target is None:  # not standardized
        weights[bias.span] = _mean_targets(dataset)


def _output_bias(model: Model, index: int) -> TensorSpec | None:
    """Return a bias that is added to the output of vertex ``index``, or None if there is none."""
    if index == INPUT_VERTEX or (vertex := model.vertices[index]).frozen:
        return None
    match vertex.layer:
        case SparseBag(bias=True) | Dense(activation="identity", steps=None):
            return model.vertex_tensors[index][-1]
        case ElementwiseMerge(kind="add"):
            biases = (_output_bias(model, source.vertex) for source in vertex.sources)
            return next(filter(None, biases), None)
    return None


def _smoothed(shares: Doubles, examples: int) -> Doubles:
    """Keep shares away from 0 and 1, whose logits are infinite, by Laplace's rule of succession."""
    return (shares * examples + 1) / (examples + 2)


def _mean_targets(dataset: Dataset) -> Doubles:
    """Return the mean of each target, [outputs], in a random sample of the training rows."""
    fitting = max(SAMPLE_VALUES // (dataset.features + dataset.outputs), 1)
    count = min(dataset.examples, SAMPLE_ROWS, fitting)
    x, y = dataset.buffers(count)
    sample_weights = np.ones(count, np.float32)
    dataset.minibatch(0, 0, 0, count, x, y, sample_weights)
    means: Doubles = np.average(y.astype(np.float64), 0, sample_weights)
    return means

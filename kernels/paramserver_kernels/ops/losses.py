"""Loss functions, each fused with its gradient.

All share the signature
`loss(engine, output, target, grad, stats, rows, weight, class_weights, sample_weights)`:

- `output`: [B,C], the model's output.
- `target`: labels [B] or float32 targets [B,C], depending on the loss.
- `grad`: [B,C]; receives the gradient of each example's loss with respect to `output`, not divided
  by B.
- `stats`: [2]; receives the sum of the losses and the number of correct predictions, which is 0 for a
  loss without labels.
- `rows`: Scratch from `workspace`; the next loss may reuse it.
- `weight`: Multiplies the loss and the gradient, but not the count of correct predictions.
- `class_weights`: [C], optional, for losses with labels; multiplies each example's loss and gradient
  by the weight of its label.
- `sample_weights`: [B], optional; multiplies each example's loss, gradient and count as a correct
  prediction.

Labels are int32 values 0..C-1. Any other label gives NaN, as does a NaN in an example's output.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_dtype,
    check_float32,
    check_matrix,
    check_shapes,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation
from paramserver_kernels.errors import KernelError

GRAIN = 512
"""Minimum output elements per work-item on a CPU."""


def workspace(engine: Engine, rows: int) -> Array:
    """Allocate the scratch array for a loss over up to `rows` examples."""
    return engine.empty((2, rows))


@dataclass(frozen=True)
class Loss:
    """A loss function. Calling it enqueues a minibatch's loss and its gradient.

    The module docstring describes the arguments.

    Attributes:
        operation: Computes each example's loss and gradient.
        labeled: Whether `target` holds class labels.
    """

    operation: Operation
    labeled: bool

    def __call__(
        self,
        engine: Engine,
        output: Array,
        target: Array,
        grad: Array,
        stats: Array,
        rows: Array,
        weight: float = 1.0,
        class_weights: Array | None = None,
        sample_weights: Array | None = None,
    ) -> None:
        """Validate the arrays, then enqueue the per-example loss and its reduction."""
        count, columns = check_matrix("loss", output, grad)
        check_shapes("loss", (target, (count,) if self.labeled else output.shape), (stats, (2,)))
        check_float32("loss", stats, rows)
        check_dtype("loss target", target, np.int32 if self.labeled else np.float32)
        if rows.size < 2 * count:
            raise KernelError(
                f"loss: the workspace holds {rows.size // 2} rows, but {count} are needed"
            )
        if class_weights is not None and not self.labeled:
            raise KernelError("loss: class weights need a loss with labels")
        check_arrays("loss", (class_weights, (columns,)), (sample_weights, (count,)))
        per_row = partial(engine.run, items=count, grain=max(1, GRAIN // columns))
        per_row(self.operation, (output, target, grad, rows), (columns, weight))
        if class_weights is not None:
            per_row(WEIGHT_CLASSES, (target, class_weights, grad, rows), (columns,))
        if sample_weights is not None:
            per_row(WEIGHT_SAMPLES, (sample_weights, grad, rows), (columns,))
        engine.run(SUM_ROWS, (rows, stats), (count,), items=1)


def softmax_cross_entropy_reference(
    logits: np.ndarray, labels: np.ndarray, grad: np.ndarray, rows: np.ndarray, classes: int
) -> None:
    """Compute softmax cross-entropy and its gradient, subtracting each row's maximum for stability."""
    indices = np.arange(len(labels))
    valid = (labels >= 0) & (labels < classes)
    safe = np.where(valid, labels, 0)
    np.subtract(logits, logits.max(axis=1, keepdims=True), out=grad)
    picked = grad[indices, safe]
    np.exp(grad, out=grad)
    total = grad.sum(axis=1, keepdims=True)
    grad /= total
    grad[indices, safe] -= 1
    grad[~valid] = np.nan
    losses = np.where(valid, np.log(total[:, 0]) - picked, np.nan)
    _store_rows(rows, losses, logits.argmax(axis=1) == labels)


def mean_squared_error_reference(
    output: np.ndarray, target: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the mean squared error of each row and its gradient."""
    np.subtract(output, target, out=grad)
    losses = np.square(grad).sum(axis=1) / columns
    grad *= 2 / columns
    _store_rows(rows, losses)


def binary_cross_entropy_reference(
    logits: np.ndarray, target: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute binary cross-entropy from logits, and its gradient."""
    small = np.exp(-np.abs(logits))
    losses = np.maximum(logits, 0) - logits * target + np.log1p(small)
    np.divide(np.where(logits < 0, small, 1), 1 + small, out=grad)
    grad -= target
    grad /= columns
    _store_rows(rows, losses.sum(axis=1) / columns)


def mean_absolute_error_reference(
    output: np.ndarray, target: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the mean absolute error of each row and its gradient."""
    np.subtract(output, target, out=grad)
    losses = np.abs(grad).sum(axis=1) / columns
    np.sign(grad, out=grad)
    grad /= columns
    _store_rows(rows, losses)


def hinge_reference(
    output: np.ndarray, labels: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the multi-class hinge loss and a subgradient."""
    indices = np.arange(len(labels))
    valid = (labels >= 0) & (labels < columns) & ~np.isnan(output).any(axis=1)
    safe = np.where(valid, labels, 0)
    others = output.copy()
    others[indices, safe] = -np.inf
    runner_up = others.argmax(axis=1)
    rival = others[indices, runner_up]
    correct = output[indices, safe]
    margin = np.maximum(1 + rival - correct, 0)
    grad[...] = 0
    grad[indices, runner_up] = margin > 0
    grad[indices, safe] = np.where(margin > 0, -1, 0)
    grad[~valid] = np.nan
    _store_rows(rows, np.where(valid, margin, np.nan), output.argmax(axis=1) == labels)


def _store_rows(rows: np.ndarray, losses: np.ndarray, hits: np.ndarray | bool = False) -> None:
    """Write each example's loss, and a flag for a correct prediction, to the scratch array `rows`."""
    count = len(losses)
    flat = rows.reshape(-1)
    flat[:count] = losses
    flat[count : 2 * count] = hits


def weight_classes_reference(
    labels: np.ndarray, weights: np.ndarray, grad: np.ndarray, rows: np.ndarray, classes: int
) -> None:
    """Multiply each example's loss and gradient by the weight of its class."""
    valid = (labels >= 0) & (labels < classes)  # the other rows are already NaN
    factors = weights[np.where(valid, labels, 0)]
    rows.reshape(-1)[: len(labels)] *= factors
    grad *= factors[:, None]


def weight_samples_reference(
    weights: np.ndarray, grad: np.ndarray, rows: np.ndarray, _: int
) -> None:
    """Multiply each example's loss, correctness flag and gradient by the example's weight."""
    rows.reshape(-1)[: 2 * len(weights)] *= np.tile(weights, 2)
    grad *= weights[:, None]


def sum_rows_reference(rows: np.ndarray, stats: np.ndarray, count: int) -> None:
    """Sum the per-example losses and correctness flags in float64."""
    pairs = rows.reshape(-1)[: 2 * count].reshape(2, count)
    stats[...] = pairs.sum(axis=1, dtype=np.float64)


def _loss(unweighted: Callable[..., None], *, labeled: bool = False) -> Loss:
    """Create a `Loss` from the function ``NAME_reference``, which computes it without a weight."""

    @wraps(unweighted)
    def reference(*arguments: Any) -> None:
        output, target, grad, rows, columns, weight = arguments
        unweighted(output, target, grad, rows, columns)
        rows.reshape(-1)[: len(output)] *= rows.dtype.type(weight)
        grad *= grad.dtype.type(weight)

    operation = Operation.of(reference, "losses.cl", np.int32, np.float32, group=TEAM_PER_ROW)
    return Loss(operation, labeled)


softmax_cross_entropy = _loss(softmax_cross_entropy_reference, labeled=True)
"""The loss -log(softmax(logits)[label]), with `grad = softmax - onehot`.

A prediction is correct if the argmax is the label.
"""
mean_squared_error = _loss(mean_squared_error_reference)
"""The mean over C of (output - target)^2."""
binary_cross_entropy = _loss(binary_cross_entropy_reference)
"""The mean over C of the binary cross-entropy of sigmoid(logits) and targets in [0, 1]."""
mean_absolute_error = _loss(mean_absolute_error_reference)
"""The mean over C of |output - target|; the subgradient at 0 is 0."""
hinge = _loss(hinge_reference, labeled=True)
"""The multiclass hinge loss, max(0, 1 + best other score - the label's score).

Ties go to the first class. A prediction is correct if the argmax is the label.

Source: Crammer and Singer 2001, "On the algorithmic implementation of multiclass kernel-based
vector machines", as in scikit-learn and Keras.
"""
WEIGHT_CLASSES = Operation.of(weight_classes_reference, "losses.cl", np.int32, group=TEAM_PER_ROW)
WEIGHT_SAMPLES = Operation.of(weight_samples_reference, "losses.cl", np.int32, group=TEAM_PER_ROW)
SUM_ROWS = Operation.of(sum_rows_reference, "losses.cl", np.int32, group=TEAM_PER_ROW)

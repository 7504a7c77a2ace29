"""Loss functions, each fused with its gradient.

All share the signature
`loss(engine, output, target, grad, stats, rows, weight, class_weights, sample_weights)`:

- `output`: [B,C], the model's output.
- `target`: labels [B] or float32 targets [B,C], depending on the loss.
- `grad`: [B,C]; receives the gradient of each example's loss with respect to `output`, not divided
  by B.
- `stats`: [2]; receives the sum of the losses and the number of correct predictions.
- `rows`: Scratch from `workspace`; the next loss may reuse it.
- `weight`: Multiplies the loss and the gradient, but not the count of correct predictions.
- `class_weights`: [C], optional, for losses with labels; multiplies each example's loss and gradient
  by the weight of its label.
- `sample_weights`: [B], optional; multiplies each example's loss, gradient and count as a correct
  prediction.

Labels are integers 0..C-1, stored as int32 or float32. An example labeled -1 (e.g. padding) is
ignored: it has no loss or gradient and does not count as correct. Any other label gives NaN, as does
a NaN in the output of an example that is not ignored.
"""

from collections.abc import Callable
from dataclasses import dataclass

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
        float_labels = target.dtype == np.float32
        if self.labeled and not float_labels:
            check_dtype("loss labels", target, np.int32)
        else:
            check_float32("loss", target)
        if rows.size < 2 * count:
            raise KernelError(
                f"loss: the workspace holds {rows.size // 2} rows, but {count} are needed"
            )
        if class_weights is not None:
            if not self.labeled:
                raise KernelError("loss: class weights need a loss with labels")
            check_arrays("loss", (class_weights, (columns,)))
        if sample_weights is not None:
            check_arrays("loss", (sample_weights, (count,)))
        scalars = (columns, weight, float_labels)
        grain = max(1, GRAIN // columns)
        engine.run(self.operation, (output, target, grad, rows), scalars, items=count, grain=grain)
        if class_weights is not None:
            arrays = (target, class_weights, grad, rows)
            engine.run(WEIGHT_CLASSES, arrays, (columns, float_labels), items=count, grain=grain)
        if sample_weights is not None:
            engine.run(
                WEIGHT_SAMPLES, (sample_weights, grad, rows), (columns,), items=count, grain=grain
            )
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
    _store_rows(rows, losses, output.argmax(axis=1) == target.argmax(axis=1))


def binary_cross_entropy_reference(
    logits: np.ndarray, target: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute binary cross-entropy from logits, and its gradient."""
    small = np.exp(-np.abs(logits))
    losses = np.maximum(logits, 0) - logits * target + np.log1p(small)
    np.divide(np.where(logits < 0, small, 1), 1 + small, out=grad)
    grad -= target
    grad /= columns
    _store_rows(rows, losses.sum(axis=1) / columns, ((logits > 0) == (target > 0.5)).all(axis=1))


def mean_absolute_error_reference(
    output: np.ndarray, target: np.ndarray, grad: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the mean absolute error of each row and its gradient."""
    np.subtract(output, target, out=grad)
    losses = np.abs(grad).sum(axis=1) / columns
    np.sign(grad, out=grad)
    grad /= columns
    _store_rows(rows, losses, output.argmax(axis=1) == target.argmax(axis=1))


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
    margin = np.maximum(1 + others[indices, runner_up] - output[indices, safe], 0)
    grad[...] = 0
    grad[indices, runner_up] = margin > 0
    grad[indices, safe] = np.where(margin > 0, -1, 0)
    grad[~valid] = np.nan
    _store_rows(rows, np.where(valid, margin, np.nan), output.argmax(axis=1) == labels)


def _store_rows(rows: np.ndarray, losses: np.ndarray, hits: np.ndarray) -> None:
    """Write each example's loss, and a flag for a correct prediction, to the scratch array `rows`."""
    count = len(losses)
    flat = rows.reshape(-1)
    flat[:count] = losses
    flat[count : 2 * count] = hits


def weight_classes_reference(
    labels: np.ndarray,
    weights: np.ndarray,
    grad: np.ndarray,
    rows: np.ndarray,
    classes: int,
    _: int,
) -> None:
    """Multiply each example's loss and gradient by the weight of its class."""
    valid = (labels >= 0) & (labels < classes)  # the other rows are already 0 or NaN
    factors = weights[np.where(valid, labels, 0).astype(np.int32)]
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


def _loss(name: str, unweighted: Callable[..., None], *, labeled: bool = False) -> Loss:
    """Create the `Loss` called `name` from a NumPy function that computes it without a weight.

    The new reference multiplies the losses and gradients of `unweighted` by the loss's weight. If
    `labeled` is True, it also accepts class labels stored as floats, and ignores examples labeled -1.
    """

    def reference(
        output: np.ndarray,
        target: np.ndarray,
        grad: np.ndarray,
        rows: np.ndarray,
        columns: int,
        weight: float,
        float_labels: int,
    ) -> None:
        if labeled and float_labels:
            integral = (target >= -1) & (target < 1 << 24) & (target == np.floor(target))
            target = np.where(integral, target, columns).astype(np.int32)
        unweighted(output, target, grad, rows, columns)
        count = len(output)
        losses, hits = rows.reshape(-1)[: 2 * count].reshape(2, count)
        losses *= losses.dtype.type(weight)
        grad *= grad.dtype.type(weight)
        if labeled:
            ignored = target == -1
            grad[ignored] = losses[ignored] = hits[ignored] = 0

    scalars = (np.int32, np.float32, np.int32)
    return Loss(Operation(name, "losses.cl", 4, scalars, reference, TEAM_PER_ROW), labeled)


softmax_cross_entropy = _loss(
    "softmax_cross_entropy", softmax_cross_entropy_reference, labeled=True
)
"""The loss -log(softmax(logits)[label]), with `grad = softmax - onehot`.

A prediction is correct if the argmax is the label.
"""
mean_squared_error = _loss("mean_squared_error", mean_squared_error_reference)
"""The mean over C of (output - target)^2.

A prediction is correct if output and target have the same argmax.
"""
binary_cross_entropy = _loss("binary_cross_entropy", binary_cross_entropy_reference)
"""The mean over C of the binary cross-entropy of sigmoid(logits) and targets in [0, 1].

A prediction is correct if `(logits > 0) == (target > 0.5)` in every column.
"""
mean_absolute_error = _loss("mean_absolute_error", mean_absolute_error_reference)
"""The mean over C of |output - target|; the subgradient at 0 is 0.

A prediction is correct if output and target have the same argmax.
"""
hinge = _loss("hinge", hinge_reference, labeled=True)
"""The multiclass hinge loss, max(0, 1 + best other score - the label's score).

Ties go to the first class. A prediction is correct if the argmax is the label.

Source: Crammer and Singer 2001, "On the algorithmic implementation of multiclass kernel-based
vector machines", as in scikit-learn and Keras.
"""
WEIGHT_CLASSES = Operation.of(
    weight_classes_reference, "losses.cl", np.int32, np.int32, group=TEAM_PER_ROW
)
WEIGHT_SAMPLES = Operation.of(weight_samples_reference, "losses.cl", np.int32, group=TEAM_PER_ROW)
SUM_ROWS = Operation.of(sum_rows_reference, "losses.cl", np.int32, group=TEAM_PER_ROW)

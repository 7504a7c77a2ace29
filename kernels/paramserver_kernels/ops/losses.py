"""Losses of a minibatch, each with its gradient.

All have one form: `loss(engine, output, target, delta, stats, rows, weight=1.0)`. `output[B,C]` is the
model's output; `target` is labels[B] or float32[B,C], as each loss says. `delta[B,C]` is the gradient
of each example's loss by output, not divided by B. `stats[2]` is (sum of the examples' losses, number
of correct examples). `weight` multiplies losses and gradient, not that number. `rows` is from
`workspace`, and may be used again at once.

Labels are whole numbers 0..C-1, in int32 or float32. An example labelled -1 (a place of a sequence
without an answer) has no loss and no gradient, and is not correct. Any other label gives NaN, and so
does a NaN in the output of another example.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from paramserver_kernels.engine.checks import check_same, check_type
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 512
"""Elements of output that are worth a work-item."""


def workspace(engine: Engine, rows: int) -> Array:
    """Return a workspace for the losses of up to `rows` examples."""
    return engine.empty((2, rows))


def softmax_cross_entropy(
    engine: Engine,
    logits: Array,
    labels: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float = 1.0,
) -> None:
    """Compute -log(softmax(logits)[label]); `delta = softmax - onehot`.

    An example is correct if its largest logit is the label's.
    """
    _run(engine, SOFTMAX_CROSS_ENTROPY, logits, labels, delta, stats, rows, weight, labelled=True)


def mean_squared_error(
    engine: Engine,
    output: Array,
    target: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float = 1.0,
) -> None:
    """Compute the mean over C of (output - target)^2, of target[B,C].

    An example is correct if output and target are largest in the same column.
    """
    _run(engine, MEAN_SQUARED_ERROR, output, target, delta, stats, rows, weight)


def binary_cross_entropy(
    engine: Engine,
    logits: Array,
    target: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float = 1.0,
) -> None:
    """Compute the mean over C of the cross-entropy of sigmoid(logits) with target[B,C] in 0..1.

    An example is correct if each logit is above 0 exactly where its target is over 1/2.
    """
    _run(engine, BINARY_CROSS_ENTROPY, logits, target, delta, stats, rows, weight)


def mean_absolute_error(
    engine: Engine,
    output: Array,
    target: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float = 1.0,
) -> None:
    """Compute the mean over C of |output - target|, of target[B,C]; its gradient at 0 is 0.

    An example is correct if output and target are largest in the same column.
    """
    _run(engine, MEAN_ABSOLUTE_ERROR, output, target, delta, stats, rows, weight)


def hinge(
    engine: Engine,
    output: Array,
    labels: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float = 1.0,
) -> None:
    """Compute max(0, 1 + the largest other score - the label's score), of labels[B].

    Source: Crammer and Singer 2001, "On the algorithmic implementation of multiclass kernel-based
    vector machines", the form of scikit-learn and Keras. Among equal scores the first counts. An
    example is correct if its largest score is the label's.
    """
    _run(engine, HINGE, output, labels, delta, stats, rows, weight, labelled=True)


def _run(
    engine: Engine,
    operation: Operation,
    output: Array,
    target: Array,
    delta: Array,
    stats: Array,
    rows: Array,
    weight: float,
    *,
    labelled: bool = False,
) -> None:
    """Check the arrays, and compute a loss by labels or by a target for each output."""
    if len(output.shape) != 2 or 0 in output.shape:
        raise KernelError(f"a loss takes a matrix with rows, got {list(output.shape)}")
    count, columns = output.shape
    check_same(
        "a loss",
        (target, (count,) if labelled else (count, columns)),
        (delta, (count, columns)),
        (stats, (2,)),
    )
    floats = target.dtype == np.float32
    for array in (output, delta, stats, rows, *(() if labelled and not floats else (target,))):
        check_type("a loss", array, np.float32)
    if labelled and not floats:
        check_type("a loss's labels", target, np.int32)
    if rows.size < 2 * count:
        raise KernelError(
            f"a loss of {count} rows needs a workspace of as many, got one of {rows.size // 2}"
        )
    numbers = (columns, weight, floats)
    grain = max(1, GRAIN // columns)
    engine.run(operation, (output, target, delta, rows), numbers, items=count, grain=grain)
    engine.run(SUM_ROWS, (rows, stats), (count,), items=1)


def softmax_cross_entropy_reference(
    logits: np.ndarray, labels: np.ndarray, delta: np.ndarray, rows: np.ndarray, classes: int
) -> None:
    """Compute loss and gradient of softmax with cross-entropy, shifted by each row's maximum."""
    every = np.arange(len(labels))
    known = (labels >= 0) & (labels < classes)
    safe = np.where(known, labels, 0)
    np.subtract(logits, logits.max(axis=1, keepdims=True), out=delta)
    picked = delta[every, safe]
    np.exp(delta, out=delta)
    total = delta.sum(axis=1, keepdims=True)
    delta /= total
    delta[every, safe] -= 1
    delta[~known] = np.nan
    losses = np.where(known, np.log(total[:, 0]) - picked, np.nan)
    _keep(rows, losses, logits.argmax(axis=1) == labels)


def mean_squared_error_reference(
    output: np.ndarray, target: np.ndarray, delta: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the mean over columns of the squared difference, and its gradient by output."""
    np.subtract(output, target, out=delta)
    losses = np.square(delta).sum(axis=1) / columns
    delta *= 2 / columns
    _keep(rows, losses, output.argmax(axis=1) == target.argmax(axis=1))


def binary_cross_entropy_reference(
    logits: np.ndarray, target: np.ndarray, delta: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute loss and gradient of sigmoid with cross-entropy."""
    small = np.exp(-np.abs(logits))
    losses = np.maximum(logits, 0) - logits * target + np.log1p(small)
    np.divide(np.where(logits < 0, small, 1), 1 + small, out=delta)
    delta -= target
    delta /= columns
    _keep(rows, losses.sum(axis=1) / columns, ((logits > 0) == (target > 0.5)).all(axis=1))


def mean_absolute_error_reference(
    output: np.ndarray, target: np.ndarray, delta: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the mean over columns of the difference's size, and its gradient by output."""
    np.subtract(output, target, out=delta)
    losses = np.abs(delta).sum(axis=1) / columns
    np.sign(delta, out=delta)
    delta /= columns
    _keep(rows, losses, output.argmax(axis=1) == target.argmax(axis=1))


def hinge_reference(
    output: np.ndarray, labels: np.ndarray, delta: np.ndarray, rows: np.ndarray, columns: int
) -> None:
    """Compute the multi-class hinge loss and a subgradient."""
    every = np.arange(len(labels))
    known = (labels >= 0) & (labels < columns) & ~np.isnan(output).any(axis=1)
    safe = np.where(known, labels, 0)
    others = output.copy()
    others[every, safe] = -np.inf
    wrong = others.argmax(axis=1)
    margin = np.maximum(1 + others[every, wrong] - output[every, safe], 0)
    delta[...] = 0
    delta[every, wrong] = margin > 0
    delta[every, safe] = np.where(margin > 0, -1, 0)
    delta[~known] = np.nan
    _keep(rows, np.where(known, margin, np.nan), output.argmax(axis=1) == labels)


def _keep(rows: np.ndarray, losses: np.ndarray, hits: np.ndarray) -> None:
    """Write each row's loss and hit to the workspace."""
    count = len(losses)
    flat = rows.reshape(-1)
    flat[:count] = losses
    flat[count : 2 * count] = hits


def sum_rows_reference(rows: np.ndarray, stats: np.ndarray, count: int) -> None:
    """Add up losses and hits, with what rounding would lose."""
    pairs = rows.reshape(-1)[: 2 * count].reshape(2, count)
    stats[...] = pairs.sum(axis=1, dtype=np.float64)


def _loss(name: str, by_output: Callable[..., None], *, labelled: bool = False) -> Operation:
    """Describe a loss by the reference that computes it with weight 1, of int32 labels if of any."""

    def reference(
        output: np.ndarray,
        target: np.ndarray,
        delta: np.ndarray,
        rows: np.ndarray,
        columns: int,
        weight: float,
        floats: int,
    ) -> None:
        if labelled and floats:
            whole = (target >= -1) & (target < 1 << 24) & (target == np.floor(target))
            target = np.where(whole, target, columns).astype(np.int32)
        by_output(output, target, delta, rows, columns)
        count = len(output)
        losses, hits = rows.reshape(-1)[: 2 * count].reshape(2, count)
        losses *= losses.dtype.type(weight)
        delta *= delta.dtype.type(weight)
        if labelled:
            nothing = target == -1
            delta[nothing] = losses[nothing] = hits[nothing] = 0

    return Operation(name, "losses.cl", 4, (np.int32, np.float32, np.int32), reference)


SOFTMAX_CROSS_ENTROPY = _loss(
    "softmax_cross_entropy", softmax_cross_entropy_reference, labelled=True
)
BINARY_CROSS_ENTROPY = _loss("binary_cross_entropy", binary_cross_entropy_reference)
MEAN_SQUARED_ERROR = _loss("mean_squared_error", mean_squared_error_reference)
MEAN_ABSOLUTE_ERROR = _loss("mean_absolute_error", mean_absolute_error_reference)
HINGE = _loss("hinge", hinge_reference, labelled=True)
SUM_ROWS = Operation("sum_rows", "losses.cl", 2, (np.int32,), sum_rows_reference)

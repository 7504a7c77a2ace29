"""Mergeable metric state, for distributed evaluation.

Workers compute a state for their rows, and the states are merged. A state holds only integers,
exact sums and the logits in row order, so the metrics are bit-identical for any partitioning.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError
from safetensors.numpy import load, save

from nodes.builtin.data.encoded import invalid_weights
from nodes.builtin.data.schema import Schema
from nodes.builtin.inference.exact_sums import FRACTION_BITS, exact_sum, exact_sum_of_squares
from nodes.errors import DataError
from paramserver.base import Doubles, Floats

TOP_K = 5
"""The k of top-k accuracy."""
MAX_SCORES = 1 << 22
"""The most logits (rows times classes) stored for ROC AUC. Above this, ROC AUC is not computed."""
CHUNK_SCORES = 1 << 22
"""Logits processed at a time, to bound temporary memory."""
EXACT_SUM_BYTES = 280
"""The serialized size of an exact sum of up to 2**31 values."""
EXPONENTS = 512
"""An upper bound on the number of binary exponents that a float32 can have."""

Int64Array = npt.NDArray[np.int64]
_RowScores = tuple[Doubles, npt.NDArray[np.bool_], Int64Array]
"""Each row's loss, whether its prediction is correct, and its cells of the confusion matrix."""
_UNWEIGHTED: tuple[Floats, Int64Array, Int64Array] = (
    np.empty(0, np.float32),
    np.empty(0, np.int64),
    np.empty(0, np.int64),
)


@dataclass(frozen=True, eq=False)
class MetricState:
    """The sufficient statistics from which `nodes.builtin.inference.metrics.compute_metrics` works.

    The arrays are empty in a regression.

    Attributes:
        rows: The number of rows accumulated.
        sums: In a classification, the exact sums of the losses and of the top-k hits. In a
            multi-label classification, a hit is a row with all classes right. In a regression, four
            exact sums per target: y, y², squared error and absolute error. Each term is multiplied by
            its row's sample weight, and the last entry is the sum of those weights.
        pairs: The nonzero cells of the confusion matrix as ``true * classes + predicted``, ascending.
            A multi-label classification has a 2 x 2 matrix per class: ``4 * class + 2 * true +
            predicted``.
        counts: The number of rows in each of these cells.
        scores: The logits [rows, classes] for ROC AUC; no rows if they would exceed `MAX_SCORES`.
        labels: The true classes [rows], or indicators [rows, classes], that go with ``scores``.
        weights: The sample weights that go with ``scores``; empty if there are none.
        weight_keys: With sample weights, the distinct pairs of a cell and a weight's binary exponent.
        weight_sums: For each of these pairs, the sum of the weights' mantissas as 24-bit integers.
            Unlike a sum of floats, it is exact.
    """

    rows: int
    sums: tuple[int, ...]
    pairs: Int64Array
    counts: Int64Array
    scores: Floats
    labels: npt.NDArray[np.int32]
    weights: Floats
    weight_keys: Int64Array
    weight_sums: Int64Array

    def cell_totals(self) -> Doubles:
        """Return the total sample weight of each confusion matrix cell that ``pairs`` lists.

        Without sample weights, each row counts as 1.
        """
        if not len(self.weight_keys):
            return self.counts.astype(np.float64)
        cells, exponents = np.divmod(self.weight_keys, EXPONENTS)
        terms = np.ldexp(self.weight_sums.astype(np.float64), exponents - EXPONENTS // 2 - 24)
        return np.bincount(np.searchsorted(self.pairs, cells), terms).astype(np.float64)

    def __repr__(self) -> str:
        return f"<MetricState of {self.rows:,} rows>"


def compute_state(
    schema: Schema,
    outputs: npt.NDArray[Any],
    targets: npt.NDArray[Any],
    examples: int | None = None,
    weights: Floats | None = None,
) -> MetricState:
    """Compute the metric state of one batch.

    Args:
        schema: The model's schema.
        outputs: Finite logits or regression outputs [rows, outputs]. For sequences, [rows,
            positions * outputs]; each position then counts as a row.
        targets: Class indices [rows] or [rows, positions], or targets [rows, outputs].
        examples: The size of the whole evaluation set, if this batch is only a part of it. It
            determines whether logits are stored for ROC AUC.
        weights: The sample weights [rows], if there are any.

    Returns:
        The batch's state, for `merge_states` or `compute_metrics`.
    """
    if schema.task == "regression":
        return _regression_state(outputs.astype(np.float64), targets.astype(np.float64), weights)
    total_scores = (
        outputs.size if examples is None else examples * schema.positions * schema.outputs
    )
    if schema.task == "classification":
        outputs = outputs.reshape(-1, schema.outputs)
        targets = targets.reshape(-1)
        weights = None if weights is None else np.repeat(weights, schema.positions)
    step = max(1, CHUNK_SCORES // schema.outputs)
    keep_scores = total_scores <= MAX_SCORES
    states = []
    for start in range(0, max(len(outputs), 1), step):
        rows = slice(start, start + step)
        row_weights = None if weights is None else weights[rows]
        states.append(_classification_state(outputs[rows], targets[rows], row_weights, keep_scores))
    return merge_states(states)


def merge_states(states: Sequence[MetricState]) -> MetricState:
    """Combine the evaluation statistics of consecutive batches, given in row order, into one state."""
    rows = sum(state.rows for state in states)
    cells = _sum_by_key([one.pairs for one in states], [one.counts for one in states])
    weighted = _sum_by_key([one.weight_keys for one in states], [one.weight_sums for one in states])
    scores = states[0].scores[:0]
    labels = states[0].labels[:0]
    weights = states[0].weights[:0]
    has_scores = all(len(state.labels) == state.rows for state in states)
    if has_scores and rows * scores.shape[1] <= MAX_SCORES:
        scores = np.concatenate([state.scores for state in states])
        labels = np.concatenate([state.labels for state in states])
        weights = np.concatenate([state.weights for state in states])
    sums = tuple(map(sum, zip(*(state.sums for state in states), strict=True)))
    return MetricState(rows, sums, *cells, scores, labels, weights, *weighted)


def _sum_by_key(
    keys: list[Int64Array], values: list[npt.NDArray[Any]]
) -> tuple[Int64Array, Int64Array]:
    """Group integer ``values`` by key, and return the sorted distinct keys and their sums."""
    distinct, inverse = np.unique(np.concatenate(keys), return_inverse=True)
    sums = np.zeros(len(distinct), np.int64)
    np.add.at(sums, inverse, np.concatenate(values).astype(np.int64))
    return distinct, sums


def cross_entropy(outputs: npt.NDArray[Any], labels: npt.NDArray[Any]) -> Doubles:
    """Return the cross-entropy [rows] of logits [rows, classes] against class indices [rows]."""
    shifted = outputs - outputs.max(axis=1, keepdims=True)
    losses: Doubles = np.log(np.exp(shifted).sum(axis=1)) - shifted[np.arange(len(labels)), labels]
    return losses


def _classification_state(
    outputs: npt.NDArray[Any], labels: npt.NDArray[Any], weights: Floats | None, keep_scores: bool
) -> MetricState:
    outputs = np.ascontiguousarray(outputs, np.float64)
    labels = labels.astype(np.int32)
    losses, hits, cells = (_score_classes if labels.ndim == 1 else _score_indicators)(
        outputs, labels
    )
    pairs, counts = np.unique(cells, return_counts=True)
    kept = len(outputs) if keep_scores else 0
    sums = (
        exact_sum(losses, weights),
        exact_sum(hits.astype(np.float64), weights),
        _total_weight(len(hits), weights),
    )
    weighted = _UNWEIGHTED
    if weights is not None:
        mantissas, exponents = np.frexp(np.repeat(weights, cells.size // max(len(cells), 1)))
        keys = cells.reshape(-1) * EXPONENTS + exponents + EXPONENTS // 2
        weighted = weights[:kept].copy(), *_sum_by_key([keys], [np.ldexp(mantissas, 24)])
    scores = outputs[:kept].astype(np.float32)
    return MetricState(
        len(outputs), sums, pairs, counts.astype(np.int64), scores, labels[:kept], *weighted
    )


def _total_weight(rows: int, weights: Floats | None) -> int:
    return rows << FRACTION_BITS if weights is None else exact_sum(weights.astype(np.float64))


def _score_indicators(outputs: Doubles, labels: npt.NDArray[np.int32]) -> _RowScores:
    predicted = outputs > 0
    losses = np.logaddexp(0, np.where(labels, -outputs, outputs)).mean(axis=1)
    cells = 4 * np.arange(outputs.shape[1]) + 2 * labels + predicted
    return losses, (predicted == labels).all(axis=1), cells


def _score_classes(outputs: Doubles, labels: npt.NDArray[np.int32]) -> _RowScores:
    rows, classes = outputs.shape
    true_logit = outputs[np.arange(rows), labels][:, None]
    # Ties favor the lower class index, as in argmax.
    tied_ahead = (outputs == true_logit) & (np.arange(classes) < labels[:, None])
    hits = ((outputs > true_logit) | tied_ahead).sum(axis=1) < TOP_K
    cells = labels.astype(np.int64) * classes + outputs.argmax(axis=1)
    return cross_entropy(outputs, labels), hits, cells


def _regression_state(outputs: Doubles, targets: Doubles, weights: Floats | None) -> MetricState:
    errors = outputs - targets
    sums = []
    for target, error in zip(targets.T, errors.T, strict=True):
        sums.append(exact_sum(target, weights))
        sums.append(exact_sum_of_squares(target, weights))
        sums.append(exact_sum_of_squares(error, weights))
        sums.append(exact_sum(np.abs(error), weights))
    sums.append(_total_weight(len(targets), weights))
    none = np.empty(0, np.int64)
    scores = np.empty((0, 0), np.float32)
    labels = np.empty(0, np.int32)
    return MetricState(len(targets), tuple(sums), none, none, scores, labels, *_UNWEIGHTED)


def serialize_state(state: MetricState) -> bytes:
    """Serialize a state in the safetensors format; see `deserialize_state`."""
    sums = b"".join(total.to_bytes(EXACT_SUM_BYTES, "little", signed=True) for total in state.sums)
    return save(
        {
            "rows": np.array([state.rows], np.int64),
            "sums": np.frombuffer(sums, np.uint8).reshape(-1, EXACT_SUM_BYTES),
            **{name: one for name, one in vars(state).items() if isinstance(one, np.ndarray)},
        }
    )


def deserialize_state(data: bytes, schema: Schema) -> MetricState:
    """Deserialize and validate a state received from a worker.

    Raises:
        DataError: The bytes are corrupt, or the state does not match ``schema``.
    """
    try:
        tensors = load(data)
        rows = int(tensors.pop("rows")[0])
        sums = tensors.pop("sums")
        state = MetricState(
            rows,
            tuple(int.from_bytes(total.tobytes(), "little", signed=True) for total in sums),
            **tensors,
        )
        fits = _matches_schema(state, schema)
    except (SafetensorError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise DataError(f"a worker's metrics are corrupt: {error!r}") from None
    if not fits:
        raise DataError("a worker's metrics do not match the model's outputs")
    return state


def _matches_schema(state: MetricState, schema: Schema) -> bool:
    classes = schema.outputs if schema.task != "regression" else 0
    multilabel = schema.task == "multilabel"
    label_shape = (classes,) if multilabel else ()
    arrays = state.pairs, state.counts, state.labels, state.weight_keys, state.weight_sums
    kinds = [array.dtype.str for array in (*arrays, state.scores, state.weights)]
    return bool(
        kinds == ["<i8", "<i8", "<i4", "<i8", "<i8", "<f4", "<f4"]
        and (state.pairs.ndim, state.labels.ndim) == (1, 1 + len(label_shape))
        and state.labels.shape[1:] == label_shape
        and len(state.sums) == (2 if classes else 4 * schema.outputs) + 1
        and state.pairs.shape == state.counts.shape
        and ((state.pairs >= 0) & (state.pairs < classes * (4 if multilabel else classes))).all()
        and (state.counts > 0).all()
        and int(state.counts.sum()) == state.rows * (classes if multilabel else min(classes, 1))
        and (not classes or 0 <= state.sums[1] <= state.sums[2])
        and state.scores.shape == (len(state.labels), classes)
        and len(state.labels) in (0, state.rows)
        and ((state.labels >= 0) & (state.labels < (2 if multilabel else classes))).all()
        and np.isfinite(state.scores).all()
        and (state.sums[-1] > 0 or not state.rows)
        and state.weights.shape in ((0,), (len(state.labels),))
        and not invalid_weights(state.weights).any()
        and state.weight_keys.shape == state.weight_sums.shape == (len(state.weight_keys),)
        and (state.weight_sums >= 0).all()
        and (
            not len(state.weight_keys)
            or np.array_equal(np.unique(state.weight_keys // EXPONENTS), state.pairs)
        )
    )

"""What a model's outputs for some rows add to its metrics.

Tallies of parts make the tally of the whole, and the metrics are the same bits for every split of the
rows: all of it is whole numbers, exact sums, and the outputs themselves in the order of the rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError
from safetensors.numpy import load, save

from nodes.data.schema import Schema
from nodes.errors import DataError
from nodes.inference.exact_sums import exact_squares, exact_sum
from paramserver.base.arrays import Doubles, Floats

TOP = 5
"""The largest outputs among which the label's may be, for top-k accuracy."""
MAX_SCORES = 1 << 22
"""Outputs that are kept for ROC-AUC: rows times classes. Beyond it there is none."""
AT_ONCE = 1 << 22
"""Outputs that are counted at once."""
WIDTH = 280
"""Bytes of an exact sum of up to 2**31 numbers."""

Whole = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class MetricState:
    """The sums over ``rows`` rows, from which `nodes.inference.metrics` makes its figures.

    In a classification ``sums`` are the exact sum of the losses, and how many labels are among the
    `TOP` largest outputs. ``pairs`` are the true class times the number of classes plus the predicted
    one, ascending, and ``counts`` how often each came. ``scores`` are the outputs [rows, classes] and
    ``labels`` the true classes [rows], both without rows beyond `MAX_SCORES` outputs.

    In a regression ``sums`` are four exact sums for each target: of the targets and of their squares,
    of the errors' squares and of their absolute values. The others are empty.
    """

    rows: int
    sums: tuple[int, ...]
    pairs: Whole
    counts: Whole
    scores: Floats
    labels: npt.NDArray[np.int32]

    def __repr__(self) -> str:
        return f"<MetricState of {self.rows:,} rows>"


def compute_state(
    schema: Schema,
    outputs: npt.NDArray[Any],
    answers: npt.NDArray[Any],
    examples: int | None = None,
) -> MetricState:
    """Count a model's finite outputs [rows, outputs] with labels [rows] or targets [rows, outputs].

    The outputs of a classification are those before softmax. If its examples have several positions,
    each is a row. If these are a part, ``examples`` is how many the whole has.
    """
    if schema.task == "regression":
        return merge_states([_targets(outputs.astype(np.float64), answers.astype(np.float64))])
    whole = outputs.size if examples is None else examples * schema.positions * schema.outputs
    outputs, answers = outputs.reshape(-1, schema.outputs), answers.reshape(-1)
    step, keep = max(1, AT_ONCE // schema.outputs), whole <= MAX_SCORES
    return merge_states(
        [
            _classes(outputs[start : start + step], answers[start : start + step], keep)
            for start in range(0, max(len(outputs), 1), step)
        ]
    )


def merge_states(parts: Sequence[MetricState]) -> MetricState:
    """Return the tally of all rows from those of parts, which are in the order of the rows."""
    rows = sum(part.rows for part in parts)
    pairs, places = np.unique(np.concatenate([part.pairs for part in parts]), return_inverse=True)
    counts = np.zeros(len(pairs), np.int64)
    np.add.at(counts, places, np.concatenate([part.counts for part in parts]))
    scores, labels = parts[0].scores[:0], parts[0].labels[:0]
    kept = all(len(part.labels) == part.rows for part in parts)
    if kept and rows * scores.shape[1] <= MAX_SCORES:
        scores = np.concatenate([part.scores for part in parts])
        labels = np.concatenate([part.labels for part in parts])
    sums = tuple(map(sum, zip(*(part.sums for part in parts), strict=True)))
    return MetricState(rows, sums, pairs, counts, scores, labels)


def cross_entropy(outputs: npt.NDArray[Any], labels: npt.NDArray[Any]) -> Doubles:
    """Return the cross-entropy of each row's outputs [rows, classes], before softmax."""
    shifted = outputs - outputs.max(axis=1, keepdims=True)
    losses: Doubles = np.log(np.exp(shifted).sum(axis=1)) - shifted[np.arange(len(labels)), labels]
    return losses


def _classes(outputs: npt.NDArray[Any], labels: npt.NDArray[Any], keep: bool) -> MetricState:
    outputs = np.ascontiguousarray(outputs, np.float64)
    rows, classes = outputs.shape
    own = outputs[np.arange(rows), labels][:, None]
    # Of equal outputs the first one counts as the larger, as in argmax.
    before = (outputs == own) & (np.arange(classes) < labels[:, None])
    near = int((((outputs > own) | before).sum(axis=1) < TOP).sum())
    pairs, counts = np.unique(
        labels.astype(np.int64) * classes + outputs.argmax(axis=1), return_counts=True
    )
    kept = rows if keep else 0
    return MetricState(
        rows,
        (exact_sum(cross_entropy(outputs, labels)), near),
        pairs,
        counts.astype(np.int64),
        outputs[:kept].astype(np.float32),
        labels[:kept].astype(np.int32),
    )


def _targets(outputs: Doubles, targets: Doubles) -> MetricState:
    errors = outputs - targets
    sums = [
        one
        for target, error in zip(targets.T, errors.T, strict=True)
        for one in (
            exact_sum(target),
            exact_squares(target),
            exact_squares(error),
            exact_sum(np.abs(error)),
        )
    ]
    none = np.empty(0, np.int64)
    empty = np.empty((0, 0), np.float32), np.empty(0, np.int32)
    return MetricState(len(targets), tuple(sums), none, none, *empty)


def serialize_state(state: MetricState) -> bytes:
    """Return a tally as bytes, for `deserialize_state`."""
    sums = b"".join(one.to_bytes(WIDTH, "little", signed=True) for one in state.sums)
    return save(
        {
            "rows": np.array([state.rows], np.int64),
            "sums": np.frombuffer(sums, np.uint8).reshape(-1, WIDTH),
            "pairs": state.pairs,
            "counts": state.counts,
            "scores": state.scores,
            "labels": state.labels,
        }
    )


def deserialize_state(data: bytes, schema: Schema) -> MetricState:
    """Read what `serialize_state` wrote of a model with this schema.

    Raises:
        DataError: it is damaged, or of another model.
    """
    try:
        found = load(data)
        rows, sums = int(found.pop("rows")[0]), found.pop("sums")
        state = MetricState(
            rows,
            tuple(int.from_bytes(one.tobytes(), "little", signed=True) for one in sums),
            **found,
        )
        fits = _fits(state, schema)
    except (SafetensorError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise DataError(f"a worker's metrics are damaged: {error!r}") from None
    if not fits:
        raise DataError("a worker's metrics are of another model")
    return state


def _fits(state: MetricState, schema: Schema) -> bool:
    classes = schema.outputs if schema.task == "classification" else 0
    arrays = state.pairs, state.counts, state.labels
    kinds = [array.dtype.str for array in (*arrays, state.scores)]
    return bool(
        kinds == ["<i8", "<i8", "<i4", "<f4"]
        and all(array.ndim == 1 for array in arrays)
        and len(state.sums) == (2 if classes else 4 * schema.outputs)
        and state.pairs.shape == state.counts.shape
        and ((state.pairs >= 0) & (state.pairs < classes**2)).all()
        and (state.counts > 0).all()
        and int(state.counts.sum()) == (state.rows if classes else 0)
        and (not classes or 0 <= state.sums[1] <= state.rows)
        and state.scores.shape == (len(state.labels), classes)
        and len(state.labels) in (0, state.rows)
        and ((state.labels >= 0) & (state.labels < classes)).all()
        and np.isfinite(state.scores).all()
    )

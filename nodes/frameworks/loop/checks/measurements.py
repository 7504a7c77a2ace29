"""Summarizes a microbatch's loss and gradient in a few kilobytes, and compares such summaries.

The gradient becomes a count sketch (Charikar et al. 2002): each element is added to one of a few
buckets, with a random sign. A sketch is linear, so the sketches of two halves add up as their gradients
do, and it keeps distances to within several percent. It is computed on the host, one array at a time,
so it is the same for all devices, and takes none of their memory.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats

PASSED, INCONCLUSIVE, FAILED = range(3)
"""The outcomes of a check, from the mildest."""
BUCKETS = 509
"""The length of a sketch. It is prime, so that the columns of a matrix spread over all buckets."""
ROUNDING = {"float32": 2e-3, "tfloat32": 0.02, "float16": 0.02, "bfloat16": 0.05}
"""The relative difference between two gradients that passes in each type without further probes.

These are far above the types' precision, because an error in the last bit can switch a ReLU. For larger
differences, see `nodes.frameworks.loop.checks.rounding`.
"""
MISSING_BITS = {"bfloat16": 16, "float16": 13}
"""The number of float32's last bits that are zero in a widened value. TF32 looks like float16."""
HEAD_ARRAYS = 2
"""The number of arrays in `ProbeSummary.head`, such as a weight and a bias."""
NOISE_FACTOR = 4.0
"""A difference counts only if it is this many times that between two repeats."""
MIN_NORM = 1e-3
"""Differences are relative to at least this norm. A gradient near zero consists of rounding errors."""
SAMPLES = 256
"""The approximate number of elements that are sampled to find the precision of an array."""
MIN_DISTINCT = 8
"""The number of distinct values that a sample needs to reveal the precision of its array."""


class ProbeSummary(NamedTuple):
    """A summary of a probe's loss and gradient, which is small enough to send to other workers.

    Attributes:
        loss: The loss. A sum is divided by the number of examples, and so is its gradient.
        weight: The weight of the loss, or 0 if the body had none.
        sketch: The sketch of the gradient, float64 [BUCKETS].
        head: The sketch of its first arrays. In PyTorch, those usually belong to the last layer.
        rounding: The entry in `ROUNDING` of the coarsest type that the body is known to use.
        is_sum: True if the loss was declared to be a sum.
        is_declared: True if it came with a weight, or is such a sum.
        has_batch_statistics: True if they were in use, although the body ran without noise.
        error: Why the backward pass has failed, or "".
    """

    loss: float
    weight: float
    sketch: npt.NDArray[np.float64]
    head: npt.NDArray[np.float64]
    rounding: float = ROUNDING["float32"]
    is_sum: bool = False
    is_declared: bool = False
    has_batch_statistics: bool = False
    error: str = ""

    @property
    def norm(self) -> float:
        """An estimate of the gradient's Euclidean norm, computed from its sketch."""
        return math.hypot(*self.sketch)

    @property
    def is_finite(self) -> bool:
        """False if the loss or the gradient has NaN or infinity."""
        return math.isfinite(self.loss) and math.isfinite(self.norm)


class Sketch:
    """Compresses a gradient into a count sketch: a short vector that roughly preserves distances.

    Attributes:
        values: The sketch so far, float64 [BUCKETS].
        head: See `ProbeSummary.head`.
    """

    def __init__(self) -> None:
        self.values = np.zeros(BUCKETS)
        self.head = np.zeros(BUCKETS)
        self._norms: dict[str, float] = {}  # of the largest array of each original type

    @property
    def rounding(self) -> float:
        """The entry in `ROUNDING` of the coarsest type from which an array was widened.

        A tiny array does not count. The gradient of a bias before BatchNorm, for example, consists of
        rounding errors, which have few bits in any type.
        """
        least = 1e-4 * max(self._norms.values(), default=0.0)
        found = (ROUNDING[name] for name, norm in self._norms.items() if norm >= least)
        return max(found, default=ROUNDING["float32"])

    def add(self, index: int, array: Floats) -> None:
        """Add the gradient's array ``index``, float32 or float16 [size]."""
        array = array.astype(np.float32, copy=False)
        rows, rest = divmod(array.size, BUCKETS)
        signs = _signs(index, BUCKETS + rows)
        with np.errstate(all="ignore"):
            sums = np.einsum("r,rb->b", signs[BUCKETS:], array[rest:].reshape(rows, BUCKETS))
            sums[:rest] += array[:rest]
            sums = np.roll(sums * signs[:BUCKETS], 97 * index)  # which spreads small arrays
            self.values += sums
            if index < HEAD_ARRAYS:
                self.head += sums
        name = original_type(array)
        self._norms[name] = max(self._norms.get(name, 0.0), math.hypot(*sums))

    def add_rows(self, seed: int, ids: npt.NDArray[Any], rows: Floats) -> None:
        """Add a sparse table's gradient, given as ``ids`` [n] and ``rows`` [n, dim], to the sketch.

        ``seed`` selects the hash functions, and must identify the table in all workers.
        """
        columns = np.random.PCG64(seed).random_raw(rows.shape[1]) | np.uint64(1)
        hashes = (ids.astype(np.uint64).reshape(-1, 1) + np.uint64(1)) * columns
        buckets = (hashes >> np.uint64(32)).astype(np.int64) % BUCKETS
        signed = np.where(hashes >> np.uint64(63), rows, -rows)
        with np.errstate(all="ignore"):
            self.values += np.bincount(buckets.ravel(), signed.ravel(), BUCKETS)


def _signs(seed: int, count: int) -> Floats:
    bits = np.random.PCG64(seed).random_raw(count) % 2
    return np.where(bits, np.float32(1), np.float32(-1))


def original_type(array: Floats) -> str:
    """Return the type in which a flat array was computed. Widening leaves the last bits zero."""
    sample = np.unique(array[:: array.size // SAMPLES | 1])
    if sample.size >= MIN_DISTINCT:
        for name, missing_bits in MISSING_BITS.items():
            if not (sample.view(np.uint32) % (1 << missing_bits)).any():
                return name
    return "float32"


def combine(parts: Sequence[ProbeSummary], whole: ProbeSummary) -> ProbeSummary:
    """Combine the measurements of ``parts`` with their weights, as a step combines microbatches.

    The split check compares the result with ``whole``, which measures the same examples in one piece.
    """
    total = (whole.weight if whole.is_sum else sum(part.weight for part in parts)) or 1.0
    loss = sum(part.weight * part.loss for part in parts) / total
    with np.errstate(all="ignore"):
        sketch = np.sum([part.weight * part.sketch for part in parts], axis=0) / total
        head = np.sum([part.weight * part.head for part in parts], axis=0) / total
    return whole._replace(loss=loss, sketch=sketch, head=head)


def gradient_difference(first: ProbeSummary, second: ProbeSummary, norm: float = 0.0) -> float:
    """Return the distance of two gradients, relative to the largest of their norms and ``norm``.

    It is infinite if only one measurement is finite, and 0 if neither is.
    """
    if not (first.is_finite and second.is_finite):
        return math.inf if first.is_finite or second.is_finite else 0.0
    return math.dist(first.sketch, second.sketch) / max(first.norm, second.norm, norm, MIN_NORM)


def difference(first: ProbeSummary, second: ProbeSummary) -> float:
    """Return the largest relative difference between two gradients, their losses and their weights."""
    found = gradient_difference(first, second)
    if first.is_finite and second.is_finite:
        found = max(found, loss_difference(first, second))
    return found


def loss_difference(first: ProbeSummary, second: ProbeSummary) -> float:
    """Return the larger relative difference between two finite losses and between their weights."""
    pairs = ((first.loss, second.loss), (first.weight, second.weight))
    # The terms of a loss may cancel, so a small loss is compared absolutely.
    return max(abs(one - other) / max(abs(one), abs(other), 1.0) for one, other in pairs)


def tolerance(*measurements: ProbeSummary, noise: float = 0.0) -> float:
    """Return the largest relative difference at which measurements still count as equal.

    It allows for rounding, and for ``noise``, the difference between two repeats of one probe.
    """
    return max(NOISE_FACTOR * noise, *(one.rounding for one in measurements))

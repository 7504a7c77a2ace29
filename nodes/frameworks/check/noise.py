"""Judges a difference by the noise that the same value shows between undisturbed runs. It does no I/O.

Noise and differences are relative to the value. A few runs give only the noise's order of magnitude, so
a difference is left undecided between `SAME_FACTOR` and `DIFFERENT_FACTOR` times the noise.

If the weights are noisy, any value may depend on them, and be equal in all undisturbed runs by chance.
The weights' noise is therefore the *floor* of every value's noise. For example, with a floor of 1e-6, a
loss that has never varied may differ by 1e-5, and is wrong beyond 1e-4. With a floor of 0, it must be
identical.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

SAME_FACTOR = 10.0
"""Two values count as equal if they differ by at most this multiple of the noise."""
DIFFERENT_FACTOR = 100.0
"""Two values count as different if they differ by more than this multiple of the noise."""
MIN_NOISE = float(np.finfo(np.float32).eps)
"""A value that varies at all may vary by this much."""
MAX_NOISE = 1e-3
"""More noise than this would hide a defect."""
MAX_ROUNDING = 1e-4
"""The relative noise above which a number is taken for something like a timer, and not a result."""
MAX_PROPAGATED_ROUNDING = 0.1
"""Replaces `MAX_ROUNDING` if the weights themselves differ between undisturbed runs."""


class Agreement(enum.IntEnum):
    """How well a value agrees with that of the undisturbed runs, from the best to the worst."""

    SAME = 0
    UNDECIDED = 1
    DIFFERENT = 2


class TensorSummary(NamedTuple):
    """What a check keeps of a tensor.

    Attributes:
        digest: A hash of its bytes.
        sketch: A random projection of its elements, which nearly preserves their root mean square.
        resolution: The relative difference that results if one element is rounded the other way.
    """

    digest: str
    sketch: npt.NDArray[np.float64]
    resolution: float = 0.0


def number_distance(one: float, other: float) -> float:
    """Return the difference between two numbers, relative to the larger. Two NaNs are equal."""
    if one == other or repr(one) == repr(other):
        return 0.0
    if not math.isfinite(one - other):
        return 1.0
    return abs(one - other) / max(abs(one), abs(other))


def magnitude(tensors: Iterable[TensorSummary]) -> float:
    """Return the root mean square of some tensors' sketches."""
    values = np.concatenate([np.zeros(0), *(tensor.sketch for tensor in tensors)])
    return float(np.linalg.norm(values)) / math.sqrt(max(values.size, 1))


def tensor_distance(one: TensorSummary, others: Sequence[TensorSummary]) -> float:
    """Return the relative distance to the nearest of ``others``, which is 0 only for the same bytes."""
    if any(other.digest == one.digest for other in others):
        return 0.0
    sketches = np.array([other.sketch for other in others if other.sketch.size == one.sketch.size])
    if not sketches.size:
        return 1.0
    scales = np.maximum(np.linalg.norm(sketches, axis=1), np.linalg.norm(one.sketch))
    distances = np.linalg.norm(sketches - one.sketch, axis=1) / np.where(scales, scales, 1.0)
    return max(float(distances.min()), math.ulp(1.0))


def judge_number(distance: float, noise: float, floor: float) -> Agreement:
    """Judge the ``distance`` of a number that varies by ``noise`` between undisturbed runs."""
    limit = MAX_PROPAGATED_ROUNDING if floor else MAX_ROUNDING
    agreement = _judge(distance, max(noise, floor), hides_defects=noise > MAX_NOISE)
    if noise <= limit:
        return agreement
    # It is either a noisy result that is wrong, or a timer that was steady by chance.
    return Agreement.UNDECIDED if agreement is Agreement.DIFFERENT else Agreement.SAME


def judge_tensor(
    tensor: TensorSummary, distance: float, noise: float, floor: float, scale: float
) -> Agreement:
    """Judge the ``distance`` from a tensor that varies by ``noise`` between undisturbed runs.

    ``scale`` is the `magnitude` of the noisy tensors in its file. A tensor that is negligible beside
    those may consist of noise, as a bias before a normalization does, whose true gradient is zero.
    """
    size = magnitude([tensor])
    hides_defects = noise * size > MAX_NOISE * max(size, scale)
    if noise or floor:
        noise = max(noise, floor, tensor.resolution)
    return _judge(distance, noise, hides_defects=hides_defects)


def _judge(distance: float, noise: float, *, hides_defects: bool) -> Agreement:
    if not distance:
        return Agreement.SAME
    if noise:
        noise = max(noise, MIN_NOISE)
    if distance > DIFFERENT_FACTOR * noise:
        return Agreement.DIFFERENT
    if distance > SAME_FACTOR * noise or hides_defects:
        return Agreement.UNDECIDED
    return Agreement.SAME

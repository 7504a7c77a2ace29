"""Decides whether rounding explains a difference between two workers' values. No I/O.

Equal devices apply a gradient alike. They differ only where a script has undone a computation, as when
it unmerges an adapter, or has stored the result of a kernel that adds in any order. So each element may
differ by a few units in the last place.

Unlike devices also differ in each update: hardly with AdamW, but greatly with Muon's iterations in
bfloat16, or with 8-bit state. That error is compared with the distance that the tensor has moved since
the last check. It must also look like noise, which another learning rate or weight decay does not.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from nodes.frameworks.state import NUMPY, Framework, TensorLayout
from nodes.frameworks.state.framework import Bytes

_Vector = npt.NDArray[np.float64]

EPSILON = {"bfloat16": 2.0**-7, "float16": 2.0**-10} | dict.fromkeys(
    ("float32", "float64", "complex64", "complex128"), 2.0**-23
)
"""The machine epsilon of each type. A float64 may hold what was computed in float32."""
MIN_SCALE = 1e-3
"""The smallest magnitude to which a tolerance is relative.

Smaller values may result from cancellation, so their relative errors can be large.
"""
MIN_MOMENT_SCALE = 1e-8
"""Replaces `MIN_SCALE` for an optimizer's bfloat16 state, whose values may all be far smaller."""
UPDATE_ERROR = 0.01
"""The relative error of an element-wise update. A gradient's norm, for clipping, has the largest."""
FEW_ELEMENTS = 32
"""The number of elements below which a tensor is too small for statistics about its errors."""
MAX_FLIPPED = 0.01
"""The fraction of an integer tensor's elements that may differ between unlike devices.

In a pruning mask, for example, rounding decides between weights of nearly equal size.
"""
MAX_ITERATE_DISTANCE = 0.1
"""How far apart two results of a power iteration may be, which a GPU may compute in bfloat16."""
MAX_MOVE_ERROR = 0.5
"""On equal devices, a trained 16-bit tensor may differ by this share of the distance it has moved."""
SAMPLE_BYTES = 16 << 10
"""The number of a tensor's first bytes on which `have_moved_alike` measures its movement."""
SKETCH_SIZE = 1021
CHUNK_BYTES = 1 << 20


class UpdateHistory(NamedTuple):
    """How unlike devices have updated a tensor since the last check.

    Attributes:
        start: The tensor's `sketch` at that check, or 0.0 if that is unknown.
        is_elementwise: See `Framework.elementwise_parameters`.
    """

    start: _Vector | float
    is_elementwise: bool


@dataclass
class _Errors:
    """Running sums of a tensor's element-wise errors: their absolute values and their squares.

    ``outward`` is a signed sum, in which errors away from zero are positive.
    """

    absolute: float = 0.0
    squares: float = 0.0
    outward: float = 0.0

    def add(self, errors: _Vector, values: _Vector) -> None:
        self.absolute += np.abs(errors).sum()
        self.squares += float(errors @ errors)
        self.outward += float(errors @ np.sign(values))

    @property
    def is_one_sided(self) -> bool:
        """True if the errors almost all shrink the values, or almost all grow them, beyond chance."""
        return abs(self.outward) > max(0.95 * self.absolute, math.sqrt(FEW_ELEMENTS * self.squares))


def _chunks(data: Bytes, dtype: str) -> Iterator[_Vector]:
    """Yield the values in a tensor's bytes in parts of equal size, so that no copy is large."""
    stored = {"bfloat16": "uint16", "complex64": "float32", "complex128": "float64"}
    for part in np.array_split(data.view(stored.get(dtype, dtype)), data.size // CHUNK_BYTES + 1):
        if dtype == "bfloat16":
            yield (part.astype(np.uint32) << 16).view(np.float32).astype(np.float64)
        else:
            yield part.astype(np.float64)


def _finite(values: _Vector) -> _Vector:
    return np.where(np.isfinite(values), values, 0.0)


def sketch(data: Bytes, dtype: str) -> _Vector:
    """Return a short linear projection of a tensor's values, which about keeps lengths and angles."""
    total = np.zeros(SKETCH_SIZE)
    bits = np.random.PCG64(0)
    for values in _chunks(data, dtype):
        rows = np.pad(_finite(values), (0, -values.size % SKETCH_SIZE)).reshape(-1, SKETCH_SIZE)
        total += (bits.random_raw(len(rows)) % 2 * 2.0 - 1) @ rows
    return total


def _tolerance(layout: TensorLayout, steps: int, *, is_unlike: bool) -> float:
    """Return the relative error that storing an element may have caused within ``steps`` steps."""
    units = 2.0 if layout.trainable else 8.0  # a merged adapter may be much larger than its base
    if not layout.dtype.endswith("float16"):
        # A constant, such as the factor of weight decay, is rounded the same way in every step.
        units = 8 * units + 4 * math.sqrt(steps) + 2 * steps * is_unlike
    elif is_unlike:  # stochastic rounding is a random walk
        units += 2 * math.sqrt(steps)
    return units * EPSILON[layout.dtype]


@np.errstate(all="ignore")
def is_rounding(
    own: Bytes,
    other: Bytes,
    layout: TensorLayout,
    steps: int = 0,
    updates: UpdateHistory | None = None,
    *,
    is_moment: bool = False,
) -> bool:
    """Return True if rounding explains the difference between two tensors of one type and shape.

    Args:
        own: The bytes of one tensor.
        other: The bytes of the other.
        layout: Describes both.
        steps: The number of steps since they were equal.
        updates: None, unless unlike devices have updated them.
        is_moment: True if they are an optimizer's state.
    """
    if layout.dtype not in EPSILON:
        allowed = MAX_FLIPPED * math.prod(layout.shape) if updates else 0
        return bool(np.count_nonzero(own != other) <= allowed)
    tolerance = _tolerance(layout, steps, is_unlike=updates is not None)
    least = MIN_MOMENT_SCALE if is_moment and layout.dtype == "bfloat16" else MIN_SCALE
    every = _Errors()
    excess = _Errors()
    for ours, theirs in zip(_chunks(own, layout.dtype), _chunks(other, layout.dtype), strict=True):
        errors = np.where((ours == theirs) | (np.isnan(ours) & np.isnan(theirs)), 0, ours - theirs)
        values = _finite(theirs)
        typical = max(math.sqrt(values @ values / max(values.size, 1)), least)
        is_large = np.abs(errors) > tolerance * np.maximum(np.abs(values), typical)
        every.add(errors, values)
        excess.add(errors[is_large], values[is_large])
    if not math.isfinite(every.absolute):
        return False
    if updates is None:
        # The last place of a 16-bit type is coarse enough to hide a weight decay.
        return not (excess.absolute or (layout.dtype.endswith("float16") and every.is_one_sided))
    if not excess.absolute:
        return True
    own_move = sketch(own, layout.dtype) - updates.start
    other_move = sketch(other, layout.dtype) - updates.start
    return _updates_explain(excess, own_move, other_move, layout, steps, updates)


def _updates_explain(
    excess: _Errors,
    own: _Vector,
    other: _Vector,
    layout: TensorLayout,
    steps: int,
    updates: UpdateHistory,
) -> bool:
    """Return True if inexact optimizer updates can explain the errors in ``excess``.

    ``own`` and ``other`` are sketches of how far the two tensors have moved since the last check.
    """
    norm = np.linalg.norm
    error = math.sqrt(excess.squares)
    shorter = own if norm(own) < norm(other) else other
    distance = float(norm(shorter))
    if math.prod(layout.shape) < FEW_ELEMENTS:
        distance = max(distance, float(norm(updates.start)), MIN_SCALE)
    elif not layout.dtype.endswith("float16"):  # where fused kernels keep what others round away
        cosine = abs((own - other) @ shorter) / (norm(own - other) * distance)
        if cosine > 0.999:  # one worker takes longer steps
            return error <= UPDATE_ERROR * distance
        if cosine < 0.7 and excess.is_one_sided:  # one worker shrinks its weights
            return False
    # Errors add up even while the updates cancel out, as they do near a minimum.
    if updates.is_elementwise:
        return error <= UPDATE_ERROR * math.sqrt(1 + steps / 100) * distance
    return error <= math.sqrt(3 + steps) * distance


def have_moved_alike(start: Bytes, own: Bytes, other: Bytes, dtype: str) -> bool:
    """Return False if two 16-bit tensors, whose first bytes were ``start``, have had other updates.

    A whole update may be below the last place of most elements, and so within `is_rounding`. But noise
    changes only a few of the elements that have moved, whereas another gradient changes most of them.
    """
    before, ours, theirs = (
        _finite(next(_chunks(data[: start.size], dtype))) for data in (start, own, other)
    )
    if np.count_nonzero(ours != theirs) < FEW_ELEMENTS // 4:
        return True
    distance = max(math.dist(ours, before), math.dist(theirs, before))
    return math.dist(ours, theirs) <= MAX_MOVE_ERROR * distance


def are_close(own: Any, other: Any, layout: TensorLayout) -> bool:
    """Like `is_rounding`, for two results of `Framework.to_numpy`, which may have widened them."""

    def narrow(values: Any) -> Bytes:
        if layout.dtype == "bfloat16":
            values = (values.astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)
        elif layout.dtype == "float16":
            values = values.astype(np.float16)
        return NUMPY.to_bytes(values)

    return own.shape == other.shape and is_rounding(narrow(own), narrow(other), layout)


def agree(name: str, values: Sequence[Any], framework: Framework) -> bool:
    """Return True if the ``values`` that microbatches give a buffer differ by rounding at most."""
    if not all(map(framework.is_tensor, values)):
        return False
    layout = framework.layout(values[0])
    if any(framework.layout(value)[:2] != layout[:2] for value in values):
        return False
    first, *others = map(framework.to_bytes, values)
    # A slow average of the examples differs as little as this, so only spectral normalization may.
    if layout.dtype in EPSILON and re.search(r"([\W_][uv]\d*|batch_stats.*sigma)\W*$", name):
        vectors = [framework.to_numpy(value).astype(complex) for value in values]
        length = np.linalg.norm(vectors[0])
        if "sigma" in name or abs(length - 1) < EPSILON["bfloat16"]:
            distances = (np.linalg.norm(vector - vectors[0]) for vector in vectors)
            return all(distance <= MAX_ITERATE_DISTANCE * length for distance in distances)
    # Nothing larger was added to a buffer and subtracted again, so 16 bits need no room for that.
    layout = layout._replace(trainable=layout.dtype.endswith("float16"))
    return all(is_rounding(other, first, layout) for other in others)


def is_score(name: str) -> bool:
    """Return True for the name of a best validation score, such as "ReduceLROnPlateau.best"."""
    return "best" in name.rpartition(".")[2]


def _is_close(name: str, own: Any, other: Any, *, is_unlike: bool) -> bool:
    if ".param_groups." in name:
        if is_unlike and not name.endswith((".lr", ".weight_decay", ".momentum")):
            return True  # optimizers also keep statistics there, and their choice of kernels
        return _are_floats(own, other) and math.isclose(own, other, rel_tol=1e-6)
    if not _are_floats(own, other) or abs(own) > 1e9:  # two times of day are relatively close
        return False
    if is_unlike:
        return math.isclose(own, other, rel_tol=0.05, abs_tol=0.05)
    tolerance = 0.01 if is_score(name) else 1e-4
    return math.isclose(own, other, rel_tol=tolerance, abs_tol=1e-8)


def _are_floats(*values: Any) -> bool:
    return all(isinstance(value, float) for value in values)


class NumberVerdict(NamedTuple):
    """The result of `compare_numbers`.

    Attributes:
        wrong: The names of the numbers whose difference rounding does not explain.
        has_forked: True if a near tie has given the two workers different learning rates.
    """

    wrong: list[str]
    has_forked: bool


def compare_numbers(
    own: Mapping[str, Any], other: Mapping[str, Any], *, is_unlike: bool
) -> NumberVerdict:
    """Compare the scalars of two workers' objects, which have the same names.

    A score that differs by rounding may be a new best in one worker only. That worker resets a counter
    beside the score, such as ``num_bad_epochs``, and the other one may reduce its learning rate.
    """
    pairs = {k: (own[k], other[k]) for k in own if repr(own[k]) != repr(other[k])}
    close = {name for name, pair in pairs.items() if _is_close(name, *pair, is_unlike=is_unlike)}
    owners = tuple(name.rpartition(".")[0] + "." for name in close if is_score(name))
    tied = {name: pair for name, pair in pairs.items() if name.startswith(owners)}
    rates = [pairs[name] for name in pairs.keys() - close if name.endswith(".lr")]
    forked = [pair for name, pair in tied.items() if pair in rates and ".param_groups." not in name]
    counters = {name for name, pair in tied.items() if isinstance(pair[0], int)}
    explained = close | counters | {name for name, pair in pairs.items() if pair in forked}
    return NumberVerdict([name for name in pairs if name not in explained], bool(forked))

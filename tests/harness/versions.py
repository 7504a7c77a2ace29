"""Weights whose every bit follows from a tag, and the check of a versioned table's history."""

from __future__ import annotations

import ml_dtypes
import numpy as np

from paramserver.base.arrays import Floats


def tagged_weights(tag: int, size: int) -> Floats:
    """Return finite float32 [size] with random bits, among them subnormal numbers and -0."""
    bits = np.random.default_rng(tag).integers(1 << 32, size=size, dtype=np.uint32)
    bits &= ~np.uint32(1 << 23)  # no exponent has all bits set
    bits[:2] = tag, 1 << 31
    return bits.view(np.float32)


def tag_of(weights: Floats) -> int:
    """Return the tag of `tagged_weights`, and fail unless all their bits are intact."""
    tag = int(weights.view(np.uint32)[0])
    is_intact = weights.tobytes() == tagged_weights(tag, weights.size).tobytes()
    assert is_intact, f"the weights with tag {tag} are mixed with others"
    return tag


FLOAT_TYPES = (np.float16, ml_dtypes.bfloat16, np.float32, np.float64)


def every_dtype(seed: int) -> dict[str, np.ndarray]:
    """Return arrays of odd lengths and all dtypes. Read as float32, some of their bits are NaN."""
    rng = np.random.default_rng(seed)
    state = {
        "count": np.array(2**60 + seed),
        "empty": np.zeros((0, 3), np.float16),
        "flags": rng.random((3, 5)).T < 0.5,
        "signaling": np.array([0x7F800001], np.uint32),
    }
    for dtype in map(np.dtype, "bBhHiIlL"):
        state[dtype.name] = np.frombuffer(rng.bytes(501 * dtype.itemsize), dtype).copy()
    for dtype in map(np.dtype, FLOAT_TYPES):
        state[dtype.name] = np.array([np.inf, -np.inf, -0.0, *rng.normal(size=700)], dtype)
    return state


def bits_of(state: dict[str, np.ndarray]) -> dict[str, object]:
    """Return what must be equal for two states to be the same."""
    return {name: (array.dtype, array.shape, array.tobytes()) for name, array in state.items()}


class History:
    """The versions that calls have published or pulled.

    Attributes:
        newest: The highest number so far.
        tags: The tag of each version's weights, by its number.
    """

    def __init__(self) -> None:
        self.newest = 0
        self.tags: dict[int, int] = {}

    def record(self, number: int, tag: int, *, at_least: int) -> None:
        """Check the result of a call. ``at_least`` follows from `newest` when the call began."""
        assert number >= at_least, f"got version {number}, but expected at least {at_least}"
        known = self.tags.setdefault(number, tag)
        assert known == tag, f"version {number} had the weights {known}, and now has {tag}"
        self.newest = max(self.newest, number)

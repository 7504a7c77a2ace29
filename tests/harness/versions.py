"""Weights whose every bit follows from a tag, and the check of a versioned table's history."""

from __future__ import annotations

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

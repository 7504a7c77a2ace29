"""A fixed-memory histogram of integers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

Count = Annotated[int, Field(ge=0, le=1 << 53)]
"""A non-negative integer that JSON and msgpack store exactly."""

EXACT_BELOW = 64
"""Each value below this limit has its own bucket."""


@dataclass
class Histogram:
    """Histogram of non-negative integers, with their exact mean and maximum.

    Values from 64 up share power-of-two buckets, which bounds the memory used.

    Attributes:
        counts: Number of values in each bucket, keyed by the bucket's lower bound.
        sum: Sum of all values.
        total: Number of values.
        max: Largest value.
    """

    counts: dict[Count, Count] = field(default_factory=dict)
    sum: Count = 0
    total: Count = 0
    max: Count = 0

    def __repr__(self) -> str:
        return f"<Histogram of {self.total}: mean {self.mean:.2f}, max {self.max}>"

    def add(self, value: int, count: int = 1) -> None:
        """Record ``count`` observations of ``value``."""
        bucket = value if value < EXACT_BELOW else 1 << (value.bit_length() - 1)
        self.counts[bucket] = self.counts.get(bucket, 0) + count
        self.sum += value * count
        self.total += count
        if value > self.max:
            self.max = value

    @property
    def mean(self) -> float:
        """The mean of all values, or 0 if there are none."""
        return self.sum / self.total if self.total else 0.0

    def dump(self) -> dict[str, int]:
        """Return the number of observations of each value, in ascending order of value.

        The keys are strings, as JSON requires.
        """
        return {str(value): n for value, n in sorted(self.counts.items())}

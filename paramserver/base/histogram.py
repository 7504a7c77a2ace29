"""A histogram of whole numbers, of bounded size."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

Count = Annotated[int, Field(ge=0, le=1 << 53)]
"""A non-negative integer that JSON and msgpack store exactly."""

EXACT = 64
"""Values below this are counted one by one."""


@dataclass
class Histogram:
    """Counts of non-negative integers, with their exact mean and maximum.

    Values of 64 and more are counted by the power of two below them, so the size is bounded.
    """

    counts: dict[Count, Count] = field(default_factory=dict)
    sum: Count = 0
    total: Count = 0
    max: Count = 0

    def __repr__(self) -> str:
        return f"<Histogram of {self.total}: mean {self.mean:.2f}, max {self.max}>"

    def add(self, value: int) -> None:
        """Count ``value``."""
        bucket = value if value < EXACT else 1 << (value.bit_length() - 1)
        self.counts[bucket] = self.counts.get(bucket, 0) + 1
        self.sum += value
        self.total += 1
        if value > self.max:
            self.max = value

    @property
    def mean(self) -> float:
        """The mean of the values; 0 without values."""
        return self.sum / self.total if self.total else 0.0

    def dump(self) -> dict[str, int]:
        """Return the counts by value as JSON-able values; from 64 on by the power of two below."""
        return {str(value): n for value, n in sorted(self.counts.items())}

"""Counts that can be stored exactly, and a summary of many of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

Count = Annotated[int, Field(ge=0, le=1 << 53)]
"""A non-negative integer that JSON and msgpack store exactly."""


@dataclass
class MeanAndMax:
    """The mean and the maximum of non-negative integers.

    Attributes:
        sum: Sum of all values.
        total: Number of values.
        max: Largest value.
    """

    sum: Count = 0
    total: Count = 0
    max: Count = 0

    def add(self, value: int) -> None:
        """Record a value."""
        self.sum += value
        self.total += 1
        self.max = max(self.max, value)

    @property
    def mean(self) -> float:
        """The mean of all values, or 0 if there are none."""
        return self.sum / self.total if self.total else 0.0

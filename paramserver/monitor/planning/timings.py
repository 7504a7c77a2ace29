"""The measurements of a machine and its network link from which a run's speed is predicted."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

PAYLOAD_FRACTION = 1448 / 1514
"""The part of a link's nominal bandwidth that is left after Ethernet, IP and TCP headers."""


class Link(NamedTuple):
    """The speed of a machine's network link.

    ``rate`` is in bytes of payload per second in each direction, and ``round_trip`` is in seconds.
    """

    rate: float
    round_trip: float

    @classmethod
    def nominal(cls, bandwidth: float, round_trip: float) -> Link:
        """Return the `Link` for an advertised ``bandwidth`` in bits per second, including headers."""
        return cls(bandwidth / 8 * PAYLOAD_FRACTION, round_trip)

    @property
    def bandwidth(self) -> float:
        """Bits per second, including headers."""
        return self.rate * 8 / PAYLOAD_FRACTION


class CodecTimings(NamedTuple):
    """The seconds needed to ``encode`` the whole table with error feedback, and to ``decode`` it."""

    encode: float = 0.0
    decode: float = 0.0


@dataclass(frozen=True, slots=True)
class Timings:
    """The seconds that one machine needs for each part of a step.

    Attributes:
        gradients: Pairs of a number of examples and the time to compute their gradient, in ascending
            order of the number.
        local_overhead: The time that a local optimizer step takes in addition to its gradient. It is
            negative if keeping the weights on the device saves more time than the optimizer takes.
        update: The time for a shard to update the whole table with the recipe's optimizer.
        add: The time to add one array of the table's size to another.
        codecs: The timings of each compression codec, by the codec's name.
        contention: The fraction of the peer's other work that delays its computation: 1 on a
            single core, and 0 on a GPU.
        overlap: The fraction of the weights that can be in transit while the model computes other
            layers: all but the largest part that it announces at once, or 0 if it announces none.
    """

    gradients: tuple[tuple[int, float], ...]
    local_overhead: float
    update: float
    add: float
    codecs: Mapping[str, CodecTimings]
    contention: float
    overlap: float = 0.0

    def gradient(self, examples: float) -> float:
        """Return the seconds that a gradient of this many examples takes.

        The time is interpolated between the measured sizes, and grows proportionally beyond the
        largest.
        """
        for (low, at_low), (high, at_high) in pairwise(
            [(0, self.gradients[0][1]), *self.gradients]
        ):
            if examples <= high:
                return at_low + (at_high - at_low) * (examples - low) / (high - low)
        largest, seconds = self.gradients[-1]
        return seconds * examples / largest

    def local_step(self, examples: float) -> float:
        """Predict the seconds that a worker needs for one local optimizer step on ``examples``."""
        gradient = self.gradient(examples)
        return max(gradient + self.local_overhead, gradient / 10)

"""A cycle is as short as the link and the CPU allow, down to one step. No I/O.

This is the one rule for built-in models, scripts and clients. A *cycle* exchanges each fragment of the
model once. The workers drift apart the less, the shorter it is, and the sooner each exchange ends.

- **The link.** On average, a worker's news are half a cycle plus one exchange old. A cycle has the
  number of fragments that makes them youngest. More fragments shorten an exchange, but each adds the
  latency to the cycle. For example, the whole model needs 7 steps on the wire, and the latency is 0.1
  steps. A cycle then has 8 fragments, and 8 steps. With a latency of 0.8 steps, it has 6 fragments of
  two steps each.
- **The CPU.** Copying and compressing may take `MAX_OVERHEAD` of the time from the training.
- **The most steps.** Long deltas learn less, so beyond some length the worker waits for the link.
"""

from __future__ import annotations

import math
from typing import NamedTuple

MAX_FRAGMENTS = 16
"""With more, the fixed cost of an exchange would lengthen the cycle."""
MAX_OVERHEAD = 0.1
PROBES = 3
"""The number of tiny exchanges with which a worker begins. Their median is the latency."""


class Cycle(NamedTuple):
    """The number of ``fragments`` that are exchanged in turn, and the ``steps`` that this takes."""

    fragments: int
    steps: int


def fit_cycle(latency: float, transfer: float, most: int) -> Cycle:
    """Return the cycle in which no step waits, unless that would be longer than ``most`` steps.

    Args:
        latency: The duration of a tiny exchange, in steps.
        transfer: The further duration of an exchange of the whole model, in steps.
        most: The most steps of a cycle.
    """

    def delay(fragments: int) -> int:
        return max(math.ceil(latency + transfer / fragments), 1)

    best = min(range(1, MAX_FRAGMENTS + 1), key=lambda count: (count / 2 + 1) * delay(count))
    # If the workers must wait anyway, more fragments would only add their latencies.
    fragments = min(best, max(most // delay(best), 1))
    return Cycle(fragments, min(fragments * delay(fragments), most))

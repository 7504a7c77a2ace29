"""A cycle is as short as the link and the CPU allow, down to one step. No I/O.

This is the one rule for built-in models, scripts and clients. A *cycle* exchanges each fragment of the
model once. The workers drift apart the less, the shorter it is, and the sooner each exchange ends.

- **The link.** A cycle has the fewest fragments whose exchange fits into a step. An exchange gets
  several steps only if its latency would take more than half of its time, or if there would be more
  than `MAX_FRAGMENTS`. For example, the whole model needs 7 steps on the wire, and the latency is 0.1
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
"""The number of tiny exchanges with which a worker begins. The fastest one gives the latency."""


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
    delay = math.ceil(max(2 * latency, latency + transfer / MAX_FRAGMENTS, 1))
    fragments = min(max(math.ceil(transfer / (delay - latency)), 1), MAX_FRAGMENTS)
    # If the workers must wait anyway, more fragments would only add their latencies.
    fragments = min(fragments, max(most // delay, 1))
    return Cycle(fragments, min(fragments * delay, most))

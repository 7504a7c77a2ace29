"""Keeps a delta out of the workers' mean if its worker's gradients cannot have produced it.

The gradient check does not see a fault in the optimizer's step, or a flipped bit in the weights. But
all workers have the same optimizer and learning rate. So one worker's delta can be far larger than any
of the others' only if one of its gradients was as much larger than any of theirs, as with a rare class.
Each worker sends these norms, and all apply the rule to the same numbers.

One such delta costs only that worker's examples of one cycle. A second one within two cycles means
that its device or its optimizer's state is broken, so the worker is quarantined.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_high

from nodes.errors import FaultyWorker
from nodes.frameworks.loop.local_steps.notes import Note
from nodes.frameworks.loop.local_steps.stream import MAX_NORM
from nodes.frameworks.loop.step.context import StepContext

MAX_UNEXPLAINED = 100.0
"""The factor by which a delta may exceed what the other workers' deltas and the gradients explain."""
REASON = "its weights have changed far more than its gradients explain"


class OutlierCheck:
    """Finds the outliers of each exchange.

    Attributes:
        largest_delta: The largest norm of this worker's deltas that were no outliers.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.largest_delta = 0.0
        self._last_outlier = -math.inf  # the step of this worker's last one

    def find(self, notes: Mapping[str, Note], cycle: int) -> list[str]:
        """Return the workers whose deltas are outliers, in a cycle of this many steps.

        Raises:
            FaultyWorker: This worker's delta is an outlier, as was another one shortly before.
        """
        context = self._context
        outliers = [name for name in notes if _is_outlier(name, notes)]
        own = context.script.group.name
        if own not in outliers:
            self.largest_delta = max(self.largest_delta, notes[own].delta)
        elif context.step - self._last_outlier > 2 * cycle:
            self._last_outlier = context.step
        else:
            raise FaultyWorker(
                f"quarantined: twice before step {context.step}, {REASON}, on "
                f"{context.backend.description.device}; check this worker's hardware"
            )
        return outliers


def _is_outlier(name: str, notes: Mapping[str, Note]) -> bool:
    """Return True if a worker's delta is larger than most other workers' numbers explain."""
    own = notes[name]
    explained = [
        max(other.delta, other.largest_delta)
        * max(own.largest_gradient / other.largest_gradient, 1)
        for worker, other in notes.items()
        if worker != name and other.largest_gradient and (other.delta or other.largest_delta)
    ]
    # When training diverges, one worker is the first whose delta counts as infinite.
    return bool(explained) and min(own.delta, MAX_NORM) > MAX_UNEXPLAINED * median_high(explained)

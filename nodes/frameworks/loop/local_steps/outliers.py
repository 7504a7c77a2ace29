"""Keeps the delta of a faulty worker out of the workers' mean.

The rule is that of `paramserver.scheduler.dispatch.outliers`. Each worker sends the norm of its delta,
and all apply the rule to the same numbers. A healthy delta can stand out once, as when only one worker
meets a hard example, or a rare word of the embedding in this fragment. So each worker also sends its
largest norm of the `RECENT_EXCHANGES`, and that is what the others are compared with.

One outlier may be chance, and costs only that worker's examples of one cycle. A second one within two
cycles means that its device or its optimizer's state is broken, so the worker is quarantined.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from nodes.errors import FaultyWorker
from nodes.frameworks.loop.local_steps.notes import Note
from nodes.frameworks.loop.step.context import StepContext
from paramserver.scheduler import describe_excess, excess, growth, is_outlier

RECENT_EXCHANGES = 64


class OutlierCheck:
    """Finds the outliers of each exchange, and remembers this worker's recent norms."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._recent = deque[tuple[float, int]](maxlen=RECENT_EXCHANGES)
        self._last_outlier = -math.inf  # the step of this worker's last one

    def recent(self, steps: int) -> float:
        """Return the largest norm that this worker's recent deltas explain for one of ``steps``."""
        return max((norm * growth(steps / length) for norm, length in self._recent), default=0.0)

    def find(self, notes: Mapping[str, Note], steps: int, cycle: int) -> dict[str, str]:
        """Return a description of each outlier, by its worker's name.

        Args:
            notes: Each worker's note.
            steps: The steps of the deltas.
            cycle: The steps of a cycle.

        Raises:
            FaultyWorker: This worker's delta is an outlier, as was another one shortly before.
        """
        context = self._context
        multiples = {name: _largest_excess(name, notes) for name in notes}
        outliers = {
            name: f"its change was {describe_excess(multiple)}"
            for name, multiple in multiples.items()
            if is_outlier(multiple)
        }
        # If most changes stand out, the script is the cause, as with a rate that is too high.
        if 2 * len(outliers) > len(notes):
            outliers = {}
        own = context.script.group.name
        if own not in outliers:
            self._recent.append((notes[own].norms[0], steps))
        elif context.step - self._last_outlier > 2 * cycle:
            self._last_outlier = context.step
        else:
            raise FaultyWorker(
                f"quarantined after two outliers in a row: before step {context.step}, "
                f"{outliers[own]} on {context.backend.description.device}. Check this worker's hardware"
            )
        return outliers


def _largest_excess(name: str, notes: Mapping[str, Note]) -> float:
    """Return the largest `excess` among a worker's norms, or 0 if no other worker has changed anything.

    A step is noisier by the square root of how much fewer examples it has.
    """
    own = notes[name]
    others = [note for other, note in notes.items() if other != name]
    multiples = []
    for index, norm in enumerate(own.norms):
        expected = (
            max(note.norms[index], note.recent if index == 0 else 0.0)
            * math.sqrt(max(note.weight / own.weight, 1))
            for note in others
        )
        multiples.append(excess(norm, expected) or 0.0)
    return max(multiples)

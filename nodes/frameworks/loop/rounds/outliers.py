"""Keeps the round of a faulty worker out of the workers' mean.

The rule is that of `paramserver.scheduler.dispatch.outliers`. Each worker sends the norm of its change
before the sum, and all apply the rule to the same numbers. A healthy change can stand out in one round,
as when the loss is nearly zero and only one worker meets a hard example. So each worker also sends its
largest norm of the `RECENT_ROUNDS`, and that is what the others are compared with.

One outlier may be chance, and costs only that worker's examples. A second one in a row means that its
device or its optimizer's state is broken, so the worker is quarantined.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from nodes.errors import FaultyWorker
from nodes.frameworks.loop.step.context import StepContext
from paramserver.scheduler import describe_excess, excess, growth, is_outlier

RECENT_ROUNDS = 10


class NormsNote(NamedTuple):
    """What a worker tells the others about the size of its change.

    Attributes:
        norms: The result of `RoundModel.norms`.
        recent: The largest of each norm in its recent rounds and this one, at this round's length.
        device: The name of its device.
    """

    norms: list[float]
    recent: list[float]
    device: str


class OutlierCheck:
    """Finds the outliers of each round, and remembers this worker's recent rounds."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._recent = deque[tuple[list[float], int]](maxlen=RECENT_ROUNDS)
        self._was_outlier = False

    def note(self, norms: list[float], steps: int) -> NormsNote:
        """Return this worker's note for a round of ``steps``, in which its change has the ``norms``."""
        earlier = [np.multiply(old, growth(steps / length)) for old, length in self._recent]
        recent = np.fmax.reduce([np.asarray(norms), *earlier]).tolist()
        return NormsNote(norms, recent, self._context.backend.description.device)

    def find(
        self, notes: Mapping[str, NormsNote], examples: Mapping[str, int], steps: int
    ) -> dict[str, str]:
        """Return a description of each outlier, by its worker's name.

        Args:
            notes: Each worker's note.
            examples: The examples on which each worker has trained.
            steps: The length of the round.

        Raises:
            FaultyWorker: This worker's change is an outlier, as was its last one.
        """
        multiples = {name: _largest_excess(name, notes, examples) for name in notes}
        outliers = {
            name: f"its change on {notes[name].device} was {describe_excess(multiple)}"
            for name, multiple in multiples.items()
            if is_outlier(multiple)
        }
        # If most changes stand out, the script is the cause, as with a rate that is too high.
        if 2 * len(outliers) > len(notes):
            outliers = {}
        own = self._context.script.group.name
        if own in outliers and self._was_outlier:
            raise FaultyWorker(
                f"quarantined after two outliers in a row: before step {self._context.step}, "
                f"{outliers[own]}. Check this worker's hardware"
            )
        if any(notes[own].norms):  # a round without training shows nothing
            self._was_outlier = own in outliers
            if own not in outliers:
                self._recent.append((notes[own].norms, steps))
        return outliers


def _largest_excess(
    name: str, notes: Mapping[str, NormsNote], examples: Mapping[str, int]
) -> float:
    """Return the largest `excess` among a worker's norms, or 0 if no other worker has changed anything.

    A step is noisier by the square root of how much fewer examples it has. A worker without a share
    is not judged, because it has no weight anyway.
    """
    if not examples[name]:
        return 0.0
    expected = [
        np.multiply(note.recent, math.sqrt(max(examples[other] / examples[name], 1)))
        for other, note in notes.items()
        if other != name
    ]
    return max(
        excess(norm, (float(one[index]) for one in expected)) or 0.0
        for index, norm in enumerate(notes[name].norms)
    )

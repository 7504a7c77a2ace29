"""Gives a script's workers one factor on their learning rate; see `paramserver.client.deltas.drift`.

Each worker's note has the distances that it has measured in its previous exchange. All workers apply
the rule to the medians of those, so they agree, and no single worker can hold the others back.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from statistics import median_low

from nodes.frameworks.loop.local_steps.notes import Note
from nodes.frameworks.loop.step.context import StepContext
from paramserver.base import echo
from paramserver.client import Distances, DriftControl
from paramserver.config import MIN_LOCAL_STEPS
from paramserver.scheduler.messages import DriftReport


class SharedRate:
    """One worker's copy of the workers' `DriftControl`.

    Attributes:
        control: That copy.
        report: The drift of the last cycle, and the factor with which the script steps.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._has_told = False
        self._is_applied = True
        self._steps = 0  # since that was last checked
        self.control = DriftControl()
        self.report: DriftReport | None = None

    def begin_step(self) -> None:
        """Let the script's next step have the factor, unless it trains alone or has turned that off."""
        script = self._context.script
        is_on = script.settings.scale_learning_rate and not script.workers.is_alone
        self._context.backend.drift_control = self.control if is_on else None
        self.control.count_steps(1)
        self._steps += 1

    def receive(self, notes: Collection[Note]) -> bool:
        """Adjust the factor to the sound workers' ``notes``; return True if a cycle has ended."""
        control = self.control
        backend = self._context.backend
        # The mean of unequal shares has the noise of about this many equal ones.
        weights = [note.weight for note in notes]
        workers = math.ceil(round((sum(weights) / math.hypot(*weights)) ** 2, 1))
        control.set_workers(workers, normalizes=all(note.normalizes for note in notes))
        control.set_factor(min(note.factor for note in notes))  # a newcomer has its own
        measured = zip(*(note.distances for note in notes if note.distances), strict=True)
        medians = [median_low(norms) for norms in measured]
        if not medians or not control.record(Distances(*medians)):
            return False
        is_on = backend.drift_control is not None and workers > 1
        if is_on and self._steps >= MIN_LOCAL_STEPS:  # which have given the script time to read it
            self._is_applied = backend.applies_rate_factor()
            self._tell()
            self._steps = 0
            backend.has_read_rate_factor = False  # a compiled function reads it only once
        factor = control.factor if is_on and self._is_applied else 1.0
        self.report = DriftReport(control.drift or 0.0, factor)
        return True

    def _tell(self) -> None:
        """Say once that steps are longer than the script asks for, or that they lack the factor."""
        backend = self._context.backend
        opt_out = "to turn that off, pass --set scale_learning_rate=false"
        if not backend.has_read_rate_factor and (advice := backend.rate_factor_advice()):
            message = f"local steps need a factor on the learning rate, which {advice}; {opt_out}"
            self._context.warn_once("rate factor", message)
        elif self.control.ceiling > 1 and not self._has_told:
            self._has_told = True
            ceiling = self.control.ceiling
            echo(
                "paramserver: each worker's gradient is noisier than the whole batch's, so the "
                f"learning rate is multiplied by {1 / ceiling:.2g} to {ceiling:.2g}, as far as the "
                f"workers stay together; {opt_out}"
            )

"""Decides whose deltas count in the mean of local steps, and warns of the examples that are lost."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping

from nodes.frameworks.loop.local_steps.notes import Note, unexplained
from nodes.frameworks.loop.local_steps.schedule import FragmentSchedule
from nodes.frameworks.loop.step.context import StepContext
from paramserver.errors import Diverged

log = logging.getLogger(__name__)

UNEXPLAINED = "its weights have changed far more than its gradients explain"
WHILE_UNEXPLAINED = ". So are its later ones for as long as that recurs: check its hardware"


class Contributors:
    """The workers of a stream. The attributes are equal in all of them.

    Attributes:
        workers: Their names.
        weights: The weight in the mean of each worker that counts in it.
        held: The other workers, each with the step of its unexplained delta.
    """

    def __init__(self, context: StepContext, schedule: FragmentSchedule) -> None:
        self._context = context
        self._schedule = schedule
        self._opened_at = 0
        self.workers: list[str] = []
        self.weights: dict[str, float] = {}
        self.held: dict[str, int] = {}

    def begin(self, workers: list[str]) -> None:
        """Note that these ``workers`` open a stream."""
        self.workers = workers
        self._opened_at = self._context.step

    def judge(self, notes: Mapping[str, Note]) -> set[str]:
        """Update the attributes from an exchange's notes, and return the workers that are newly held.

        Raises:
            Diverged: A delta is not finite, as its worker's gradients explain.
        """
        context = self._context
        suspects = unexplained(notes)
        # A fault may be in only one fragment, so a worker is held until all of them are explained.
        since = context.step - self._schedule.cycle.steps
        held = {name: at for name, at in self.held.items() if name in notes and at >= since}
        if notes.keys() <= suspects.union(held):  # all sound workers are gone
            held = {}
        held |= dict.fromkeys(suspects, context.step)
        trusted = {name: note for name, note in notes.items() if name not in held}
        if not all(math.isfinite(note.delta) for note in trusted.values()):
            context.check_finite()  # which names the tensor
            raise Diverged(
                f"training diverged: the local steps before step {context.step} have given the "
                "weights NaN or infinity; lower the learning rate"
            )
        newly_held = held.keys() - self.held.keys()
        for name in sorted(newly_held):
            self._warn_of_loss(f"{name}, because {UNEXPLAINED}", WHILE_UNEXPLAINED)
        self.held = held
        self.keep_only(list(notes))
        self.weights = {name: note.weight for name, note in trusted.items()}
        return newly_held

    def keep_only(self, workers: list[str]) -> None:
        """Go on with these ``workers``, and warn of the examples of those that are gone."""
        for name in self.workers:
            if name not in workers:
                self._warn_of_loss(name)
                self.weights.pop(name, None)
        self.workers = workers

    def _warn_of_loss(self, cause: str, sequel: str = "") -> None:
        """Say that a worker's delta is lost. It has at most one cycle, and the exchange in flight."""
        step = self._context.step
        longest = self._schedule.cycle.steps + self._context.phase.boundary_interval
        first = max(step - longest, self._opened_at)
        if self._context.script.main.is_main and first < step:
            log.warning(
                f"some of one worker's examples of steps {first} to {step - 1} were lost with {cause}, "
                f"and are not trained again{sequel}"
            )

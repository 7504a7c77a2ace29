"""Measures how long a run's steps take. Times are in seconds of training."""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median

SAMPLE_SECONDS = 1.0
"""A sample covers at least this long, because the reports of short steps arrive in bunches."""
MIN_SAMPLES = 3
MAX_SAMPLES = 9
WINDOW_SECONDS = 15.0
"""The age in seconds at which a sample is dropped, as long as `MIN_SAMPLES` remain."""
CONVINCING = 0.9
"""Steps are clearly shorter than a limit if all samples are below this multiple of it."""
HOPELESS = 2.0
"""Steps are clearly longer than a limit if all samples are above this multiple of it."""


@dataclass
class StepTimer:
    """The median duration of recent steps, which ignores single pauses such as a checkpoint's.

    Attributes:
        steps: The run's steps when the open sample began, or when the timer was restarted.
        began: When the open sample began; None until the step of the restart has ended.
        samples: When each sample began, and its seconds per step.
        disturbed_at: The last time at which steps were not typical, as during a join or a move.
    """

    steps: int = 0
    began: float | None = None
    samples: list[tuple[float, float]] = field(default_factory=list)
    disturbed_at: float = 0.0

    def restart(self, steps: int) -> None:
        """Forget the samples, and leave out the step that is under way."""
        self.steps = steps
        self.began = None
        self.samples = []

    def record(self, steps: int, ended: float, plain: float, periodic: float) -> bool:
        """Record the run's progress; return True if that has completed a sample.

        A median would ignore a validation like any other pause, although it recurs. So a sample that
        lacks its part of such work is charged for it. If steps take 0.2 s, and a validation takes 10 s
        every 100 steps, a sample of 0.2 s counts as 0.3 s, and one that has the validation stays as is.

        Args:
            steps: The number of steps so far.
            ended: When the last of them ended.
            plain: The duration of a step as the workers have measured it; 0 if unknown.
            periodic: The largest `Speed.periodic` of the workers in use.
        """
        if steps <= self.steps:
            return False
        began = self.began
        if began is not None:
            if ended - began < SAMPLE_SECONDS:
                return False
            seconds = (ended - began) / (steps - self.steps)
            charged = min(plain or seconds, seconds) + periodic
            samples = [*self.samples, (began, max(seconds, charged))]
            recent = sum(ended - start <= WINDOW_SECONDS for start, _ in samples)
            self.samples = samples[-min(max(recent, MIN_SAMPLES), MAX_SAMPLES) :]
        self.steps = steps
        self.began = ended
        return began is not None

    @property
    def _typical(self) -> list[tuple[float, float]]:
        return [sample for sample in self.samples if sample[0] >= self.disturbed_at]

    @property
    def seconds(self) -> float | None:
        """The duration of a step, or None while too few samples are undisturbed."""
        typical = [seconds for _, seconds in self._typical]
        return median(typical) if len(typical) >= MIN_SAMPLES else None

    @property
    def latest(self) -> float:
        """The seconds per step in the newest sample."""
        return self.samples[-1][1]

    def is_conclusive(self, limit: float) -> bool:
        """Return True if the samples suffice to tell whether a step takes longer than ``limit``."""
        samples = self._typical
        span = samples[-1][0] - samples[0][0]
        if len(samples) == MAX_SAMPLES or span >= WINDOW_SECONDS / 2:
            return True
        # A worker that has just returned may need some steps to warm up and to get its right share.
        ratios = [seconds / limit for _, seconds in samples]
        return max(ratios) < CONVINCING or min(ratios) > HOPELESS

"""Times a script's rounds, and chooses their length for ``--local-steps auto``.

The rule is that of deltas; see `paramserver.scheduler.dispatch.local_steps`. The workers exchange their
times at the end of each round, and each applies the rule to the same numbers, so they all agree.

A round waits for its slowest worker, so an exchange is measured in that worker's steps. A worker that
joins may be very slow, so the rounds then begin anew with the fewest steps.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nodes.frameworks.group import RoundReport
from nodes.frameworks.loop.step.context import StepContext
from paramserver.scheduler import LocalStepsTuner, computing_share, most_steps

TIMED_STEPS = 31
"""The number of recent steps whose median is a typical step."""


class RoundTimes(NamedTuple):
    """What a worker has measured in a round.

    Attributes:
        step: The seconds of a typical step, or 0 if the round was too short to tell.
        exchange: The seconds of merging the models, without the wait for the others' steps.
        most_steps: The most local steps that the lengths of the run and of its loop allow.
    """

    step: float
    exchange: float
    most_steps: int


class RoundLength:
    """Measures this worker's `RoundTimes`, and adapts `PhaseState.local_steps` to all workers'."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._train = context.script.settings.train
        self._tuner = LocalStepsTuner(self._train.first_local_steps)
        self._members = set[str]()  # the workers that have the same tuner
        self._steps = deque[float](maxlen=TIMED_STEPS)
        self._step_began: float | None = None
        self._exchange = 0.0

    def begin_step(self) -> None:
        """Note that a step begins."""
        now = time.monotonic()
        if self._step_began is not None:
            self._steps.append(now - self._step_began)
        self._step_began = now
        # A newcomer also lacks the others' measurements, so they must forget those.
        members = self._context.script.group.members
        if not self._members.issuperset(members):
            self._members = set(members)
            self._tuner = LocalStepsTuner(self._train.first_local_steps)
            self._adopt(self._tuner.steps, None)

    @contextlib.contextmanager
    def exchanging(self) -> Iterator[None]:
        """Count the block's time toward the next exchange."""
        began = time.monotonic()
        yield
        self._exchange += time.monotonic() - began

    def pop_times(self) -> RoundTimes:
        """Return the times since the last call."""
        script = self._context.script
        most = most_steps(max(script.planned_steps or 0, script.progress.steps))
        most = min(most, script.loops[-1].length or most)
        times = RoundTimes(statistics.median(self._steps or [0.0]), self._exchange, most)
        self._steps.clear()
        self._step_began = None
        self._exchange = 0.0
        return times

    def review(self, workers: Sequence[RoundTimes]) -> None:
        """Adapt the length of the next rounds to all workers' times, unless the user has fixed it."""
        step = max(times.step for times in workers)
        tuner = self._tuner
        if self._train.local_steps != "auto" or not step:
            return
        for times in workers:
            exchange = tuner.measure(times.exchange / step, len(workers))
            if exchange is not None:
                has_settled = tuner.adapt(exchange, min(one.most_steps for one in workers))
                computing = computing_share(exchange, tuner.steps) if has_settled else None
                self._adopt(tuner.steps, computing)

    def _adopt(self, steps: int, computing: float | None) -> None:
        """Let the next rounds have this many ``steps``; see `RoundReport` for ``computing``."""
        self._context.phase.local_steps = steps
        self._context.script.group.report_rounds(RoundReport(steps, computing))

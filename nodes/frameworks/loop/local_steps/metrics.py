"""Gives workers with local steps the same metrics, so that they take the same branches."""

from __future__ import annotations

import math
from collections.abc import Iterable

from nodes.frameworks.loop.local_steps.notes import MetricSums, mean_metrics
from nodes.frameworks.loop.step.context import LoopKey, StepContext
from nodes.frameworks.loop.step.sums import add_metrics


class SharedMetrics:
    """Shows a script the workers' means in the last exchange, or in the first step before that.

    Attributes:
        sums: This worker's metrics since its last note.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.sums: dict[LoopKey, MetricSums] = {}
        # The metrics that are NaN or infinity, until the script has seen them.
        self._non_finite: dict[LoopKey, dict[str, float]] = {}

    def swap(
        self, key: LoopKey, metrics: dict[str, float], weights: dict[str, float], *, waits: bool
    ) -> dict[str, float]:
        """Record a loop's own metrics, and return shared ones: of this very loop if it ``waits``."""
        context = self._context
        place, number = key
        shown = context.phase.loops[place].metrics
        sums = self.sums.setdefault(key, {})
        for name, mean in metrics.items():
            add_metrics(sums, {name: mean}, weights[name])
        if number not in shown or waits:
            label = f"the metrics of step {context.step} at {place}"
            self.store(key, context.script.exchange(label, sums).values())
            del self.sums[key]
        return shown[number] | self._non_finite.pop(key, {})

    def shows_non_finite(self, place: str) -> bool:
        """Return True if a metric of a loop will be NaN or infinity, because of an earlier step."""
        return any(place == other for other, _ in self._non_finite)

    def store(self, key: LoopKey, sums: Iterable[MetricSums]) -> None:
        """Keep the workers' means until the next exchange, but show NaN or infinity in only one step.

        A script that skips a step with such a loss then skips one for each bad batch.
        """
        place, number = key
        metrics = self._context.phase.loops[place].metrics.setdefault(number, {})
        for name, mean in mean_metrics(sums).items():
            if math.isfinite(mean) or name not in metrics:
                metrics[name] = mean
            else:
                self._non_finite.setdefault(key, {})[name] = mean

"""Collects the metrics that a script logs, so that no value silently replaces another."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping

from paramserver.base import join_first, unused_name

log = logging.getLogger(__name__)

ROUNDING = 1e-6
"""The relative difference up to which two logged values count as equal, as after a cast to float32."""


class LoggedMetrics:
    """The metrics that are reported together: those of a step, or those between two steps."""

    def __init__(self) -> None:
        self._by_name: dict[str, float] = {}
        self._weights: dict[str, float] = {}
        self._numbered: dict[str, tuple[float, float]] = {}
        self._warned: set[str] = set()

    def add(self, metrics: Mapping[str, float]) -> None:
        """Add values that the script has logged, and warn if one replaces a different value."""
        self.warn_of_repeats(
            name
            for name, value in metrics.items()
            if name in self._by_name and _differ(self._by_name[name], value)
        )
        self._by_name.update(metrics)

    def add_pass(
        self, number: int, means: Mapping[str, float], weights: Mapping[str, float]
    ) -> None:
        """Add the ``means`` of a step's loop over microbatches, whose ``number`` counts from 1.

        A name that the step already has gets that number, so a GAN reports ``loss`` and ``loss_2``.
        ``weights`` has the number of terms in each mean.
        """
        for name, mean in means.items():
            if name in self._by_name:
                self._numbered[f"{name}_{number}"] = (mean, weights[name])
            else:
                self._by_name[name] = mean
                self._weights[name] = weights[name]

    def pop(self) -> tuple[dict[str, float], dict[str, float]]:
        """Return the metrics and the weights of those that have one, and start anew.

        A numbered name yields to one that the script chose.
        """
        metrics = self._by_name
        weights = self._weights
        for numbered, (mean, weight) in self._numbered.items():
            name = unused_name(numbered, metrics)
            metrics[name] = mean
            weights[name] = weight
        self._by_name = {}
        self._weights = {}
        self._numbered = {}
        return metrics, weights

    def warn_of_repeats(self, names: Iterable[str]) -> None:
        """Warn, once for each of ``names``, that a logged value has replaced an earlier one."""
        new = [name for name in names if name not in self._warned]
        if new:
            self._warned.update(new)
            log.warning(
                f"run.log() has replaced the value of {join_first([repr(name) for name in new])}: a "
                "microbatch, a step or a validation has one value for each name, so log the mean, or "
                "use different names"
            )


def _differ(old: float, new: float) -> bool:
    return math.isfinite(old) and not math.isclose(old, new, rel_tol=ROUNDING)

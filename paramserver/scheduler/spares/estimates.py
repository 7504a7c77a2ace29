"""Corrects the model's predictions by the steps that were measured."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

from paramserver.scheduler.spares.model import CLEAR_CHANGE, Names, StepCost, StepModel

MAX_NETWORK_FACTOR = 3.0
"""Replicas and congestion can make the network take up to this multiple of its predicted time."""
MAX_OVERHEAD_SECONDS = 0.02
"""Up to this much of a worker's compute time may not depend on the size of its share."""
MAX_EFFICIENCY_GAIN = 1.6
"""The highest factor by which an estimate assumes a larger share to be faster per example."""


class TimedSubset(NamedTuple):
    """The measured ``seconds`` of a step with the workers ``names``, and its prediction at that time.

    The prediction has two parts: the workers' ``own`` time, and that of the ``network``.
    """

    names: list[str]
    seconds: float
    own: float
    network: float

    @classmethod
    def of(cls, model: StepModel, names: Names, seconds: float) -> TimedSubset:
        """Return the record of a measurement that has just been taken."""
        cost = model.predict(names)
        return cls(sorted(names), seconds, cost.compute + cost.fixed, cost.network)

    def holds(self, model: StepModel) -> bool:
        """Return True if this measurement is still valid.

        It is not if one of its workers has gone, or if their links have become much faster.
        """
        if any(name not in model.workers for name in self.names):
            return False
        network = model.predict(self.names).network
        return self.own + self.network < CLEAR_CHANGE * (self.own + network)


class StepEstimates:
    """Estimates the step of any subset of the workers from the most similar one that was measured.

    A measured step is usually longer than predicted, and nothing shows why. The excess may belong to
    the links or be constant, or it may grow with the number of hosts, as the CPU time of messages does.
    So there are two estimates, which agree for the workers in use. Those come first in ``timed``.
    """

    def __init__(self, model: StepModel, timed: Sequence[TimedSubset]) -> None:
        self._model = model
        self._timed = [(one, len(model.hosts(one.names))) for one in timed]
        self._current = model.predict(timed[0].names)
        self._both = cache(self._estimate)

    def longest(self, names: Names) -> float:
        """Return the pessimistic estimate of a step with the workers ``names``, in seconds."""
        return max(self._both(names))

    def shortest(self, names: Names) -> float:
        """Return the optimistic estimate."""
        return min(self._both(names))

    def best_case(self, names: Names) -> float:
        """Return the fewest seconds per step that an experiment of the workers ``names`` might measure.

        That is `shortest`, or less if the workers are on one host and no single host has been measured.

        The model takes a worker's time as proportional to its examples. But a small share uses a device
        poorly, and competes with the transfers for the processor. For example, two hosts each need
        21 ms for half of a batch of LeNet, and one alone needs 28 ms for all of it.
        """
        seconds = self.shortest(names)
        if len(self._model.hosts(names)) > 1 or any(hosts == 1 for _, hosts in self._timed):
            return seconds
        alone = min(self._model.predict(names).compute, seconds)
        merged_shares = max(alone / self._current.compute - 1, 0)
        overhead = merged_shares * min(self._current.compute, MAX_OVERHEAD_SECONDS)
        return seconds - min(overhead, alone - alone / MAX_EFFICIENCY_GAIN)

    def _estimate(self, names: Names) -> tuple[float, float]:
        cost = self._model.predict(names)
        hosts = len(self._model.hosts(names))

        def distance(entry: tuple[TimedSubset, int]) -> tuple[bool, float]:
            one, its_hosts = entry
            size = math.log(len(one.names) / len(names))
            time = math.log((one.own + one.network) / cost.seconds)
            return (its_hosts == 1) != (hosts == 1), abs(size) + abs(time)

        # Conditions change, so an old measurement may speak against a subset, but never for it.
        current = self._extrapolate(*self._timed[0], names, cost)
        nearest = self._extrapolate(*min(self._timed, key=distance), names, cost)
        return max(min(current), min(nearest)), max(*current, *nearest)

    def _extrapolate(
        self, timed: TimedSubset, timed_hosts: int, names: Names, cost: StepCost
    ) -> list[float]:
        """Return three estimates of the step time with ``names``, from the measurement ``timed``.

        A measured step usually takes longer than predicted. The estimates attribute that excess to a
        slower network, to a constant overhead, and to an overhead that grows with the number of hosts
        or workers.
        """
        hosts = len(self._model.hosts(names))
        own = (cost.compute + cost.fixed) * min(timed.seconds / timed.own, 1)
        excess = max(timed.seconds - timed.own, 0)
        growth = 1.0
        if timed_hosts > 1:
            growth = (hosts - 1) / (timed_hosts - 1)
        elif len(timed.names) > 1:
            growth = (len(names) - 1) / (len(timed.names) - 1)

        def estimate(most: float, growth: float) -> float:
            factor = min(excess / timed.network, most) if timed.network else 1.0
            # Overlap that hides a fast link says nothing about a slower one.
            network = max(factor * cost.network, cost.network - timed.network)
            return own + network + growth * (excess - factor * timed.network)

        return [estimate(MAX_NETWORK_FACTOR, 1.0), estimate(1.0, 1.0), estimate(1.0, growth)]

"""Predicts how long a BSP step would take with some of a run's workers.

The model has no fitted constants, and leaves out much, such as overlap and the CPU time of messages.
It is good enough to propose a change and to explain a step. Only a measurement can confirm either.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from heapq import heapify, heapreplace
from typing import NamedTuple

from paramserver.scheduler.messages import LinkSpeed, Speed

ROUND_TRIPS = 2
"""The round trips of a step: one to exchange the gradients, and one to commit their sum."""
MIN_EXAMPLE_SECONDS = 1e-12


class WorkerCost(NamedTuple):
    """A worker's host, and its speed when it was last measured."""

    host: str
    speed: Speed


class StepCost(NamedTuple):
    """The predicted parts of a step, in seconds. They do not overlap.

    Attributes:
        compute: Computing the gradients.
        fixed: Waiting for work that more workers do not shorten, such as an optimizer or a validation.
        transfer: Sending bytes over the slowest link.
        latency: Round trips over the longest link.
    """

    compute: float
    fixed: float
    transfer: float
    latency: float

    @property
    def seconds(self) -> float:
        """The duration of the whole step."""
        return sum(self)


@dataclass(frozen=True)
class StepModel:
    """What is known about the cost of a run's steps.

    Attributes:
        workers: The workers in use and the spares, by name.
        links: The hosts' links. A link that has not been measured costs nothing.
        examples: The examples of a step.
        microbatches: The most parts into which the run would divide those examples.
        payload: See `Speed.payload`.
    """

    workers: Mapping[str, WorkerCost]
    links: Mapping[str, LinkSpeed]
    examples: int
    microbatches: int
    payload: float

    def hosts(self, names: Collection[str]) -> set[str]:
        """Return the hosts of the workers ``names``."""
        return {self.workers[name].host for name in names}

    def predict(self, names: Collection[str]) -> StepCost:
        """Return the cost of a step that uses only the workers ``names``, which are at least one."""
        speeds = [self.workers[name].speed for name in sorted(names)]
        times = self._compute_times(speeds)
        compute = max(times)
        busy = max(time + speed.fixed for time, speed in zip(times, speeds, strict=True))
        fixed = busy - compute + max(speed.periodic for speed in speeds)
        hosts = self.hosts(names)
        links = [self.links[host] for host in hosts if host in self.links]
        if len(hosts) == 1 or not links:
            return StepCost(compute, fixed, 0.0, 0.0)
        sent = 2 * self.payload * (len(hosts) - 1) / len(hosts)  # as in ring all-reduce
        transfer = sent * max(link.byte for link in links)
        latency = ROUND_TRIPS * max(link.round_trip for link in links)
        return StepCost(compute, fixed, transfer, latency)

    def _compute_times(self, speeds: Sequence[Speed]) -> list[float]:
        """Return the seconds for which each worker computes, if the shares suit the speeds."""
        size = self.examples / self.microbatches
        units = [size * max(speed.example, MIN_EXAMPLE_SECONDS) for speed in speeds]
        ideal = self.microbatches / sum(1 / unit for unit in units)
        counts = [int(ideal / unit) for unit in units]
        ends = [((counts[index] + 1) * unit, index) for index, unit in enumerate(units)]
        heapify(ends)
        for _ in range(self.microbatches - sum(counts)):
            end, index = ends[0]
            counts[index] += 1
            heapreplace(ends, (end + units[index], index))
        return [count * unit for count, unit in zip(counts, units, strict=True)]

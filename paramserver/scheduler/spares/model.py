"""Predicts how long a BSP step would take with some of a run's workers.

The model has no fitted constants, and leaves out much, such as overlap and the CPU time of messages.
It is good enough to propose a change and to explain a step. Only a measurement can confirm either.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import heapify, heapreplace
from statistics import median
from typing import NamedTuple

from paramserver.scheduler.messages import LinkSpeed, Speed

ROUND_TRIPS = 2
"""The round trips of a step: one to exchange the gradients, and one to commit their sum."""
MIN_EXAMPLE_SECONDS = 1e-12
NOISE = 1.4
"""Measurements within this factor of their median count as equal to it; see `without_noise`."""
CLEAR_CHANGE = 1.6
"""The factor from which a difference between two measurements counts as real, and not as noise."""
SMOOTHING = 0.25
"""The weight of a new measurement in the moving average of a speed."""

Names = frozenset[str]


class WorkerCost(NamedTuple):
    """A worker's host, and its speed when it was last measured."""

    host: str
    speed: Speed

    def smoothed(self, earlier: WorkerCost | None) -> WorkerCost:
        """Return the moving average of this measurement and the ``earlier`` average."""
        if earlier is None:
            return self
        speed = self.speed._replace(
            example=_averaged(earlier.speed.example, self.speed.example),
            fixed=_averaged(earlier.speed.fixed, self.speed.fixed),
            periodic=_averaged(earlier.speed.periodic, self.speed.periodic),
        )
        return WorkerCost(self.host, speed)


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

    @property
    def network(self) -> float:
        """The seconds of a step that are spent on communication between hosts."""
        return self.transfer + self.latency


@dataclass(frozen=True)
class StepModel:
    """What is known about the cost of a run's steps.

    Attributes:
        workers: The workers in use and the spares, by name.
        links: The hosts' links. A link that has not been measured costs nothing.
        examples: The examples of a step.
        microbatches: The most parts into which the run would divide those examples.
        payload: See `Speed.payload`.
        max_equal_shares: Up to this many workers can instead get one microbatch each.
    """

    workers: Mapping[str, WorkerCost]
    links: Mapping[str, LinkSpeed]
    examples: int
    microbatches: int
    payload: float
    max_equal_shares: int = 0

    def hosts(self, names: Collection[str]) -> set[str]:
        """Return the hosts of the workers ``names``."""
        return {self.workers[name].host for name in names}

    def predict(self, names: Collection[str]) -> StepCost:
        """Return the cost of a step that uses only the workers ``names``, which are at least one."""
        speeds = [self.workers[name].speed for name in sorted(names)]
        times = self._best_times(speeds)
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

    def sharing(self, names: Collection[str]) -> Names:
        """Return those of the workers ``names`` that would get a share of a step."""
        ordered = sorted(names)
        times = self._best_times([self.workers[name].speed for name in ordered])
        return frozenset(name for name, time in zip(ordered, times, strict=True) if time)

    def costs_of(self, name: str) -> list[float]:
        """Return three costs of a worker, in seconds per step.

        They are the time to compute all examples alone, the time of its work that does not depend on
        the examples, and the time of its transfers.
        """
        host, speed = self.workers[name]
        link = self.links.get(host, LinkSpeed())
        return [
            self.examples * max(speed.example, MIN_EXAMPLE_SECONDS),
            speed.fixed + speed.periodic,
            2 * self.payload * link.byte + ROUND_TRIPS * link.round_trip,
        ]

    def without_noise(self) -> StepModel:
        """Return a model in which similar fixed times and similar links are equal.

        A prediction follows the worst worker and the worst link. Among many equal ones, it would
        always promise a gain from leaving out those whose last measurement was unlucky.
        """
        speeds = [cost.speed for cost in self.workers.values()]
        fixed = _leveled([speed.fixed for speed in speeds])
        periodic = _leveled([speed.periodic for speed in speeds])
        workers = {
            name: WorkerCost(cost.host, cost.speed._replace(fixed=fixed[i], periodic=periodic[i]))
            for i, (name, cost) in enumerate(self.workers.items())
        }
        byte = _leveled([link.byte for link in self.links.values()])
        round_trip = _leveled([link.round_trip for link in self.links.values()])
        links = {host: LinkSpeed(byte[i], round_trip[i]) for i, host in enumerate(self.links)}
        return replace(self, workers=workers, links=links)

    def with_leveled_speeds(self) -> StepModel:
        """Return a model in which workers that compute at similar speeds are equally fast."""
        times = _leveled([cost.speed.example for cost in self.workers.values()])
        workers = {
            name: WorkerCost(cost.host, cost.speed._replace(example=time))
            for time, (name, cost) in zip(times, self.workers.items(), strict=True)
        }
        return replace(self, workers=workers)

    def _best_times(self, speeds: Sequence[Speed]) -> list[float]:
        """Return the seconds for which each worker computes, with the best number of microbatches."""
        times = self._compute_times(speeds, self.microbatches)
        if self.max_equal_shares:
            count = min(len(speeds), self.max_equal_shares)
            times = min(times, self._compute_times(speeds, count), key=max)
        return times

    def _compute_times(self, speeds: Sequence[Speed], microbatches: int) -> list[float]:
        """Return the seconds for which each worker computes, if the shares suit the speeds."""
        size = self.examples / microbatches
        units = [size * max(speed.example, MIN_EXAMPLE_SECONDS) for speed in speeds]
        ideal = microbatches / sum(1 / unit for unit in units)
        counts = [int(ideal / unit) for unit in units]
        ends = [((counts[index] + 1) * unit, index) for index, unit in enumerate(units)]
        heapify(ends)
        for _ in range(microbatches - sum(counts)):
            end, index = ends[0]
            counts[index] += 1
            heapreplace(ends, (end + units[index], index))
        return [count * unit for count, unit in zip(counts, units, strict=True)]


def _averaged(old: float, new: float) -> float:
    """Return the moving average ``old``, updated with the measurement ``new``.

    A clearly different measurement replaces the average. A value of 0 means that nothing was measured.
    """
    if old / CLEAR_CHANGE < new < old * CLEAR_CHANGE:
        return old + SMOOTHING * (new - old)
    return new or old


def _leveled(values: list[float]) -> list[float]:
    usual = median(values or [0.0])
    return [usual if usual / NOISE <= value <= usual * NOISE else value for value in values]


def spread_main_work(workers: Mapping[str, WorkerCost], main: str) -> dict[str, WorkerCost]:
    """Return the cost that each of a script's workers would have as the main worker, now ``main``.

    Code under ``is_main`` moves with the role, so setting its worker aside does not save that time. The
    run cannot time that code itself. It assumes that no worker would be faster at the main worker's own
    work than it is at computing gradients.
    """
    own = workers[main].speed
    costs = {}
    for name, (host, speed) in workers.items():
        ratio = min(speed.example / max(own.example, MIN_EXAMPLE_SECONDS), 1.0)
        fixed = max(speed.fixed, ratio * own.fixed)
        periodic = max(speed.periodic, ratio * own.periodic)
        costs[name] = WorkerCost(host, speed._replace(fixed=fixed, periodic=periodic))
    return costs

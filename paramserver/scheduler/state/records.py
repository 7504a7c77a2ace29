"""Records that make up a run's state: metrics, curves, assignments, workers and checkpoints."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, TypedDict

from pydantic import Field, PlainSerializer, PositiveInt

from paramserver.base import Count, Span, Stall
from paramserver.config import METRIC_LIMIT, MetricLimit, MetricName, is_tunneled
from paramserver.scheduler.messages import LoneHost, Speed
from paramserver.scheduler.run_document import CurveDocument, Metrics
from paramserver.scheduler.state.serialization import Peer


def _finite(metrics: Metrics) -> Metrics:
    """Return the loss, then the other metrics in name order, without those that are not finite."""
    others = {name: metrics[name] for name in sorted(metrics) if math.isfinite(metrics[name])}
    return {"loss": metrics["loss"], **others} if "loss" in metrics else others


NamedMetrics = Annotated[
    dict[MetricName, float],
    Field(max_length=METRIC_LIMIT.metrics),
    PlainSerializer(lambda metrics, info: _finite(metrics) if info.context else metrics, Metrics),
]
"""Values by metric name. Checkpoints omit non-finite values, which standard JSON cannot store."""
MetricWeights = Annotated[dict[MetricName, PositiveInt], Field(max_length=METRIC_LIMIT.metrics)]


@dataclass(slots=True)
class MetricSums:
    """Metrics summed over examples, or over weights such as token counts, by name.

    Attributes:
        examples: Number of examples that the sums cover.
        by_name: Sum of each metric. A result that lacks a name contributes 0 to its sum.
        weight: What the sums are divided by; None means `examples`.
        weights: The divisors of the metrics that have their own; see `of_means`.
        omitted: The last metric for which `add` had no room, if there was one.
    """

    examples: Count = 0
    by_name: NamedMetrics = field(default_factory=dict)
    weight: Annotated[float, Field(ge=0)] | None = None
    weights: MetricWeights = field(default_factory=dict)
    omitted: str | None = None

    @classmethod
    def of_means(cls, means: Metrics, examples: int) -> MetricSums:
        """Return the sums of metrics that are `means` over `examples` examples.

        Each metric gets its own divisor, because a script need not log it in every step. An accuracy of
        0.9 that is logged in every tenth step has the mean 0.9, not 0.09.
        """
        if not examples:
            return cls()
        sums = {name: mean * examples for name, mean in means.items()}
        return cls(examples, sums, weights=dict.fromkeys(means, examples))

    @property
    def divisor(self) -> float:
        """The number by which the sums are divided: `weight` if it is set, and otherwise `examples`."""
        return self.examples if self.weight is None else self.weight

    def add(self, *results: MetricSums) -> None:
        """Add the metrics of `results` to these sums, in the given order."""
        totals = self.by_name
        for result in results:
            if self.weight is not None or result.weight is not None:
                self.weight = self.divisor + result.divisor
            self.examples += result.examples
            for name, value in result.by_name.items():
                if name in totals:
                    totals[name] += value
                elif len(totals) < METRIC_LIMIT.metrics:
                    totals[name] = value
                else:
                    self.omitted = name
            for name, weight in result.weights.items():
                self.weights[name] = self.weights.get(name, 0) + weight

    def has_room_for(self, result: MetricSums) -> bool:
        """Return True if these sums would stay within `METRIC_LIMIT` with `result` added."""
        if result.by_name.keys() <= self.by_name.keys():
            return True
        names = self.by_name | result.by_name
        return len(METRIC_LIMIT.select(names)) == len(names)

    def only(self, names: Container[str]) -> MetricSums:
        """Return a copy that has only the metrics with these `names`."""
        sums = {name: total for name, total in self.by_name.items() if name in names}
        weights = {name: self.weights[name] for name in sums if name in self.weights}
        return MetricSums(self.examples, sums, self.weight, weights)

    def mean(self, name: str) -> float:
        """Return the mean of one of the metrics. The divisor must not be 0."""
        return self.by_name[name] / self.weights.get(name, self.divisor)

    @property
    def loss(self) -> float:
        """Sum of the losses."""
        return self.by_name.get("loss", 0.0)

    @property
    def mean_loss(self) -> float | None:
        """Loss per unit of weight, or None if the weight is 0 or a script has reported no loss."""
        return self.mean("loss") if self.divisor and "loss" in self.by_name else None

    def means(self) -> Metrics:
        """Return the mean loss and the means of other finite metrics; empty if the weight is 0."""
        totals = _finite(self.by_name) if self.divisor else {}
        return {name: self.mean(name) for name in totals}


class BoundedValidation(TypedDict):
    """A `Validation` with the limits that are enforced when it is read from disk or a peer."""

    epoch: Count
    steps: Count
    metrics: NamedMetrics


MAX_POINTS = 128
CURVE_LIMIT = MetricLimit(metrics=32, name_bytes=768)
"""The metrics that a curve keeps. Every status and every checkpoint holds all points of each."""


@dataclass(slots=True)
class CurvePoint:
    """One point of a learning curve, which sums the metrics of consecutive results.

    `examples` and `learning_rate` are the run's values at the last of these results.
    """

    examples: Count
    learning_rate: float
    sums: MetricSums


@dataclass
class Curve:
    """A learning curve, downsampled to at most `MAX_POINTS` points.

    When the curve is full, adjacent points are merged in pairs, so every result stays included.

    Attributes:
        points: The points, oldest first.
        every: Number of results per point.
        in_last: Number of results in the last point so far.
    """

    points: Annotated[list[CurvePoint], Field(max_length=MAX_POINTS)] = field(default_factory=list)
    every: Annotated[Count, Field(gt=0)] = 1
    in_last: Count = 0

    @cached_property
    def names(self) -> set[str]:
        """The metrics that the points have, within `CURVE_LIMIT`; `add` keeps this up to date.

        For the other metrics, the status has only the latest values and the events.
        """
        return {"loss"}.union(*(point.sums.by_name for point in self.points))

    @property
    def room(self) -> int:
        """The most results that one call of `add` may combine, as they must fall into one point."""
        return self.every - self.in_last or self.every

    def add(self, result: MetricSums, examples: int, learning_rate: float, count: int = 1) -> None:
        """Append a result, with the run's example count and learning rate at that time.

        `result` may also be the sum of `count` consecutive results, if there is `room` for them.
        """
        if self.in_last == self.every or not self.points:
            if len(self.points) == MAX_POINTS:
                self._halve()
            self.points.append(CurvePoint(examples, learning_rate, MetricSums()))
            self.in_last = 0
        last = self.points[-1]
        last.examples = examples
        last.learning_rate = learning_rate
        if not result.by_name.keys() <= self.names:
            # Short names come first, so that "accuracy" is preferred to the accuracy of each class.
            new = sorted((name for name in result.by_name if name not in self.names), key=len)
            self.names = set(CURVE_LIMIT.select([*sorted(self.names), *new]))
            result = result.only(self.names)
        last.sums.add(result)
        self.in_last += count

    def _halve(self) -> None:
        for first, second in zip(self.points[::2], self.points[1::2], strict=True):
            second.sums.add(first.sums)
        self.points = self.points[1::2]
        self.every *= 2

    def dump(self) -> CurveDocument:
        """Return the points as JSON-compatible columns."""
        columns = defaultdict[str, list[float | None]](lambda: [None] * len(self.points))
        for index, point in enumerate(self.points):
            divisor = point.sums.divisor
            for name, total in point.sums.by_name.items():
                if divisor and (name == "loss" or math.isfinite(total)):
                    columns[name][index] = point.sums.mean(name)
        names = sorted(columns, key=lambda name: (name != "loss", name))
        return {
            "examples": [point.examples for point in self.points],
            "learning_rate": [point.learning_rate for point in self.points],
            "metrics": {name: columns[name] for name in names},
        }


@dataclass(slots=True)
class Assignment:
    """A range of examples assigned to one incarnation of a worker.

    Attributes:
        number: Unique assignment number.
        epoch: The epoch of a training assignment, or the pass ID of an evaluation assignment.
        span: The assigned positions.
        position: The worker has reported all examples of `span` before this position.
        evaluate: Whether this is an evaluation assignment.
    """

    number: int
    epoch: int
    span: Span
    position: int
    evaluate: bool = False

    @property
    def remaining(self) -> Span:
        """The positions of the assigned examples for which the worker has not reported results yet."""
        return Span(self.position, self.span.stop)


@dataclass(slots=True)
class Worker:
    """The scheduler's record of an active worker. Times are in seconds.

    Attributes:
        id: Name and incarnation.
        device: Name of its compute device.
        device_kind: Devices of the same kind produce bit-identical results.
        joined_at: Time at which it joined.
        last_seen: Time of its last message.
        seconds_at_join: The run's training time when it joined.
        step: Its step as counted by the scheduler.
        host: The host part of its address.
        disconnected_at: Time at which its connection closed, unless it has been seen since.
        suspected: Whether its slices have failed over, which suggests that it is dead.
        last_report: Number of its last report, for deduplication.
        pushes: SSP or ASP pushes that it reported, whether applied or abandoned.
        examples: Examples that it has trained on.
        assignment: Its current assignment.
        reserved: The training assignments that follow `assignment`: at most one, except for deltas.
        assigned_at: Time at which it last got a task or reported progress; None while it waits for
            a task or for other workers.
        transferred_at: Time at which its heartbeat last reported progress of a slow transfer.
        push_seconds: Time per push in its last SSP or ASP task.
        step_seconds: The duration of its local steps in SSP or ASP; None until it is measured.
        timed_at: Time at which it reported that duration.
        is_unconfirmed: True while it gets no task, because its known answer awaits a comparison.
        speed: Its speed in BSP; None until it is measured.
        planned_speed: The speed that decides its share of a step; None if it counts as typical.
        overloads: Consecutive reviews that have found its share too large, weighted by the delay.
        plan: The revision of its `StepPlan`, which lists its microbatches in the open BSP steps.
        plan_done: The revision that it last reported to be following or to have completed.
        stepped_at: Time at which it last advanced to another BSP step, or got work after idling.
        calibrate_at: Earliest time at which it is measured again if it has no BSP work.
        calibrations: Calibrations since it last advanced to another BSP step.
        transient_error: Why its last attempt at a task failed.
        stall: The stall in its last heartbeat.
        straggling: Why it counts as a straggler; None if it does not.
        reported_straggling: Whether the journal last reported it as a straggler.
    """

    id: Peer
    device: str
    device_kind: str
    joined_at: float
    last_seen: float
    seconds_at_join: float
    step: int
    host: str = ""
    disconnected_at: float | None = None
    suspected: bool = False
    last_report: int = 0
    pushes: int = 0
    examples: int = 0
    assignment: Assignment | None = None
    reserved: list[Assignment] = field(default_factory=list)
    assigned_at: float | None = None
    transferred_at: float | None = None
    push_seconds: float | None = None
    step_seconds: float | None = None
    timed_at: float = 0.0
    is_unconfirmed: bool = False
    speed: Speed | None = None
    planned_speed: Speed | None = None
    overloads: float = 0.0
    plan: int = 0
    plan_done: int | None = None
    stepped_at: float = 0.0
    calibrate_at: float = 0.0
    calibrations: int = 0
    transient_error: str | None = None
    stall: Stall | None = None
    straggling: str | None = None
    reported_straggling: bool = False

    @property
    def is_tunneled(self) -> bool:
        """True if the worker is behind a tunnel, and so accepts no connections.

        Such a worker is probably a laptop, which makes a poor main worker.
        """
        return is_tunneled(self.host)

    @property
    def is_doubtful(self) -> bool:
        """True if the worker has probably died but is not evicted yet."""
        return self.suspected or self.disconnected_at is not None

    @property
    def training(self) -> list[Assignment]:
        """The worker's current training assignment, followed by those that it has reserved."""
        current = self.assignment
        return [] if current is None or current.evaluate else [current, *self.reserved]

    def mark_alive(self, now: float) -> None:
        """Record a message from the worker, which clears any suspicion."""
        self.last_seen = now
        self.disconnected_at = None
        self.suspected = False


@dataclass(slots=True)
class Safeguard:
    """The scheduler's request that the driver keep checkpoints safe from the loss of a lone host.

    See `paramserver.scheduler.machine.safeguard`.

    Attributes:
        lone: The current question to the driver.
        place: Its answer, once a checkpoint would survive that host.
        needed_at: When the run last trained on that host alone, or wanted to.
        needed_step: The number of steps by then.
        announced: What the user was last told about the risk.
        obstacles: Why and until when the driver has refused a host, by host.
    """

    lone: LoneHost | None = None
    place: str | None = None
    needed_at: float = 0.0
    needed_step: int = 0
    announced: str | None = None
    obstacles: dict[str, tuple[str, float]] = field(default_factory=dict)

    def begin(self, lone: LoneHost | None) -> None:
        """Start a request to the driver about the host ``lone``, or end the request if it is None."""
        self.lone = lone
        self.place = None
        self.announced = None


@dataclass(slots=True)
class Checkpoints:
    """The latest requested checkpoint and the latest outcome.

    Attributes:
        requested: Number of the latest checkpoint that an operator requested.
        number: Number of the latest checkpoint that the driver attempted.
        directory: Directory of the latest successful checkpoint.
        error: Why checkpoint `number` failed, or None.
    """

    requested: int = 0
    number: int = 0
    directory: str | None = None
    error: str | None = None

    def request(self) -> int:
        """Request a checkpoint, and return the lowest checkpoint number that satisfies the request."""
        self.requested = self.number + 1
        return self.requested

    def record(self, number: int, directory: str | None, error: str | None) -> None:
        """Record that checkpoint `number` was written to `directory` or failed with `error`."""
        self.number = number
        self.error = error
        self.directory = directory if directory is not None else self.directory

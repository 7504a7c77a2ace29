"""The reports in which a worker tells its results and asks for more work."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.base import Stall
from paramserver.config import Sums
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.messages.common import Ack, DriftReport, Duration, Increment, Weight
from paramserver.scheduler.messages.scripts import MemberProgress, Reason
from paramserver.scheduler.messages.speeds import Speed
from paramserver.scheduler.messages.work import Work

MAX_NORM = 1e20
"""Stands in for a norm that is NaN or infinite, which includes one whose square overflows float32."""


def describe_norm(norm: float) -> str:
    """Return a norm as a message shows it."""
    return f"{norm:.3g}" if norm < MAX_NORM else "NaN or infinity"


class KnownAnswer(NamedTuple):
    """A device's answer to the known-answer test; see `paramserver.worker.watch`.

    Attributes:
        gradient: The norm of the mean gradient, at most `MAX_NORM`.
        update: The norm of the local optimizer's first step at a learning rate of 1, or 0 without one.
    """

    gradient: Annotated[float, Field(ge=0, le=MAX_NORM)]
    update: Annotated[float, Field(ge=0, le=MAX_NORM)]

    @classmethod
    def of(cls, gradient: float, update: float = 0.0) -> KnownAnswer:
        """Return the answer with these norms, which need not be finite."""
        return cls(*(norm if norm < MAX_NORM else MAX_NORM for norm in (gradient, update)))

    def __str__(self) -> str:
        update = f" with an update of {describe_norm(self.update)}" if self.update else ""
        return f"a gradient norm of {describe_norm(self.gradient)}{update}"


class MicrobatchDone(NamedTuple):
    """The metrics that a worker reports for one microbatch of a BSP step.

    `sums` has the sum of each metric. The mean is that sum divided by `weight`, or by `examples` if
    `weight` is None.
    """

    step: int
    microbatch: int
    examples: int
    sums: Sums
    weight: Weight | None = None


class StepProgress(NamedTuple):
    """A BSP worker's position.

    Attributes:
        step: The step that it is working on or waiting for. Metrics of earlier steps are reported.
        committed: All steps before this one are committed on every slice.
        plan: Revision of the plan that it is following or has completed; None if the worker has
            abandoned its plan.
        remaining: Estimated seconds until it pushes `step`; None if it is not computing.
    """

    step: Increment
    committed: Increment
    plan: int | None
    remaining: Duration | None = None


class DeltaProgress(NamedTuple):
    """The part of a `Report` in which a worker that pushes deltas states its progress while it trains.

    Attributes:
        known: The number of the newest assignment that it knows.
        queued: The examples of its assignments that it has not trained yet.
        wants_more: True if it asks for another assignment.
        step_seconds: The duration of a local step, if it has measured one since its last report.
    """

    known: Increment
    queued: Increment
    wants_more: bool
    step_seconds: Duration | None


class RangeDone(NamedTuple):
    """The metrics of SSP or ASP examples up to `position`, which every slice has learned from."""

    assignment: int
    position: int
    examples: int
    sums: Sums


class RangeEvaluated(NamedTuple):
    """The metrics that a worker reports for a range of examples that it has evaluated.

    The mean of a metric is its entry in `sums` divided by `weight`, or by `examples` if `weight` is
    None.
    """

    assignment: int
    examples: int
    sums: Sums
    weight: Weight | None = None


class PushCounts(NamedTuple):
    """Numbers of pushes by outcome. A push counts once, however many slices it spans."""

    applied: Increment = 0
    duplicate: Increment = 0
    refused: Increment = 0


class VersionStaleness(NamedTuple):
    """The number of updates between a worker's pull and its push, summed over `slices` slices."""

    total: Increment = 0
    slices: Increment = 0


class TimeBreakdown(NamedTuple):
    """How a worker spent its training time, in seconds. The parts do not overlap.

    Attributes:
        compute: Computing gradients, whether or not a transfer ran at the same time.
        network: Idle while weights or gradients were in transit.
        waiting: Idle for another reason: other workers, the shards' update, or the scheduler.
    """

    compute: Duration = 0.0
    network: Duration = 0.0
    waiting: Duration = 0.0

    def plus(self, other: TimeBreakdown) -> TimeBreakdown:
        """Return the sum of this breakdown and `other`, adding each kind of time separately."""
        return TimeBreakdown(
            self.compute + other.compute, self.network + other.network, self.waiting + other.waiting
        )


@message(3011)
class Report(RequestMessage[Ack | Work]):
    """A worker's results since its previous report, optionally with a request for work.

    The body may contain evaluation statistics for the test examples in `evaluated`, which then has
    a single entry. The scheduler stores them without parsing them.

    Attributes:
        device: Name of the worker's compute device.
        data: Fingerprint of the worker's dataset.
        wants_work: Whether to wait for the next task. Otherwise the reply is immediate: the
            worker's `StepPlan` if it has changed since `progress`, or `Ack`.
        progress: The worker's position in BSP training.
        speed: Its speed, if it has computed a microbatch since its previous report.
        number: Sequence number, starting at 1. A report that is sent twice is counted once.
        reserve: In SSP and ASP, True to request the assignment that follows the current assignment, if
            one is available now. The worker may compute on the new assignment at once, but may push
            only after the current assignment is done.
        initialized: The worker has uploaded the initial weights.
        seconds: How the worker spent its training time since its previous report.
        repeated: Examples to be recomputed after an abandoned push that some primaries may have
            applied.
        non_finite_error: Describes a result that was NaN or infinite.
        fatal_error: Why the worker cannot work on this run at all.
        fatal_cause: The name of the class of that error.
        full_shard: The error with which a shard has refused new rows.
        transient_error: Why its last attempt at a task failed, such as an unreachable shard.
        kind: Device kind. Devices of the same kind produce bit-identical results.
        chain_version: Newest chain version of the table that the worker knew after the last of
            `ranges` was applied.
        deltas: The progress of a worker that pushes deltas, to which the reply is a `DeltaPlan`.
        cycles: The cycles through all fragments that such a worker has completed.
        cycle_steps: The local steps in the last of them, or 0 if it ended early.
        host: The host part of the worker's address.
        member: The position of a script's worker.
        drift: That of an SSP or ASP worker, if it has measured one since its last report.
        known_answer: In its first report, its answer to the known-answer test, if the run has one.
        device_fault: What shows that its device is faulty.
        warning: A message for the user.
    """

    control = True  # reports must not queue behind pushes and pulls

    run: str
    worker: str
    incarnation: int
    device: str
    data: str
    wants_work: bool
    number: int
    reserve: bool = False
    initialized: bool = False
    microbatches: list[MicrobatchDone] = field(default_factory=list)
    progress: StepProgress | None = None
    speed: Speed | None = None
    ranges: list[RangeDone] = field(default_factory=list)
    evaluated: list[RangeEvaluated] = field(default_factory=list)
    pushes: PushCounts = PushCounts()
    versions: VersionStaleness = VersionStaleness()
    seconds: TimeBreakdown = TimeBreakdown()
    repeated: Increment = 0
    non_finite_error: str | None = None
    fatal_error: str | None = None
    fatal_cause: str | None = None
    transient_error: str | None = None
    kind: str = ""
    chain_version: int = 0
    deltas: DeltaProgress | None = None
    cycles: Increment = 0
    cycle_steps: Increment = 0
    full_shard: str | None = None
    host: str = ""
    member: MemberProgress | None = None
    drift: DriftReport | None = None
    known_answer: KnownAnswer | None = None
    device_fault: Reason | None = None
    warning: Reason | None = None


@message(3012)
class Heartbeat(RequestMessage[Ack]):
    """Shows that a worker is alive, also while it computes or prepares.

    Attributes:
        preparing: What a worker that has not joined the run yet is doing, such as "loading data".
        transferring: True if a slow transfer made progress since the previous heartbeat.
        stall: Set if one call of the worker's device has lasted ``cluster.timeout``.
    """

    run: str
    worker: str
    incarnation: int
    preparing: str | None = None
    transferring: bool = False
    stall: Stall | None = None


@message(3033)
class Leave(RequestMessage[Ack]):
    """A worker shuts down gracefully: it has reported all results and accepts no more work."""

    run: str
    worker: str
    incarnation: int

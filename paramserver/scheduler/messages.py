"""Messages between a run's scheduler and its workers, driver and operators.

In requests, `run` is the run's name, and `worker` and `incarnation` identify the sender. Example
positions index the epoch's permutation, and ranges are half-open.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from typing import Annotated, Literal, NamedTuple

from pydantic import Field, SkipValidation

from paramserver.base import PeerId
from paramserver.config import (
    MAX_EXAMPLES,
    MAX_WEIGHT,
    METRIC_LIMIT,
    MetricName,
    RateValue,
    Sums,
    Window,
    encoded_size,
)
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.gaps import MAX_GAPS
from paramserver.scheduler.run_document import RunDocument, Validation

Increment = Annotated[int, Field(ge=0, le=1 << 40)]
"""A count that a worker reports, bounded so that the run's totals stay valid."""
Duration = Annotated[float, Field(ge=0, le=1 << 40)]
"""Seconds that a worker reports. The bounds also exclude NaN and infinity."""
Weight = Annotated[float, Field(ge=0, le=MAX_WEIGHT)]
"""The amount that metrics are summed over and later divided by, such as a number of tokens."""


@message(3000)
class Ack:
    """The request was committed. In reply to a request for work, it means "none yet, poll again".

    Attributes:
        revoked: The worker's assignment has ended, so it must not train on the rest of the range.
    """

    revoked: bool = False


@message(3001)
class InitWeights:
    """Task: create the initial weights from `seed` and upload them to the shards."""

    seed: int


class AssignedWindow(NamedTuple):
    """The microbatches that one worker computes in a window of consecutive BSP steps.

    `ranges` has `[start, stop)` ranges of microbatch indices, which apply to every step.
    """

    window: Window
    ranges: list[tuple[int, int]]


@message(3002)
class StepPlan:
    """BSP task: a worker's microbatches in all open steps. It replaces the previous plan.

    Attributes:
        revision: Increases whenever this worker's part changes.
        first: The first step that the scheduler has not closed.
        windows: The windows in which the worker has microbatches, in order.
        report_interval: Seconds between the worker's reports while it trains.
    """

    revision: int
    first: int
    windows: list[AssignedWindow]
    report_interval: float


@message(3003)
class Calibrate:
    """A BSP task that measures a worker's speed.

    The worker computes the first microbatch of `window`, discards the gradient, and reports how long it
    took. If it `is_spare`, it uses the weights that it has, because a pull could delay the steps.
    """

    window: Window
    is_spare: bool = False


@message(3004)
class TrainRange:
    """SSP or ASP task: train on positions `[start, stop)` of an epoch.

    Attributes:
        batch_size: Examples per push.
        step: The worker's step as counted by the scheduler.
        learning_rate: The rate that an operator has set, or None to follow the schedule.
    """

    assignment: int
    epoch: int
    start: int
    stop: int
    batch_size: int
    step: int
    learning_rate: float | None = None


@message(3005)
class Evaluate:
    """Task: evaluate examples `[start, stop)` of a split, which are one or more `evaluation_ranges`.

    Attributes:
        step: In BSP, use the weights at the start of this step. None means the current weights,
            which do not change during the pass.
        split: "validation" or "test".
        pass_id: Identifies the pass. All ranges of a pass use the same weights.
        data: See `Window.data`.
    """

    assignment: int
    start: int
    stop: int
    step: int | None
    split: str
    pass_id: int
    data: str | None = None


@message(3006)
class Finished:
    """The run has ended, with `status` "done", "stopped" or "failed"."""

    status: str
    error: str | None


class AssignedRange(NamedTuple):
    """A range of examples that is assigned to a worker: the positions `[start, stop)` of an epoch.

    `assignment` is the number by which the worker's reports refer to the range.
    """

    assignment: int
    epoch: int
    start: int
    stop: int


@message(3007)
class SyncState:
    """Reply to the report of a worker that trains with DiLoCo.

    Attributes:
        due: The number of the newest synchronization that any worker has begun.
        workers: The number of workers that hold assignments, and so take part in a round.
        stalled: How many of the ``workers`` a round does not wait for; see `RangeAssigner.stalled`.
        assignments: This worker's assignments that it did not know yet, in order.
        drained: True if the worker gets no further assignment for now, so it must synchronize all its
            changes.
        batch_size: Examples per local step.
        learning_rate: See `TrainRange`.
    """

    due: int
    workers: int
    stalled: int
    assignments: list[AssignedRange]
    drained: bool
    batch_size: int
    learning_rate: float | None


Work = InitWeights | StepPlan | Calibrate | TrainRange | Evaluate | Finished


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


class SyncProgress(NamedTuple):
    """The part of a `Report` in which a DiLoCo worker states its progress and asks for more work.

    Attributes:
        sync: The number of the last synchronization that it began.
        known: The number of the newest assignment that it knows.
        wanted: The number of further minibatches that the worker asks to be assigned.
        trained: The examples that it has trained since it last asked for work.
        pushed: The newest synchronization for which it began a push. This number exceeds ``sync`` while
            the worker pushes all fragments before a validation or at the end.
        closed: The newest synchronization whose round it has seen close, not counting the pushes before
            a validation or at the end.
    """

    sync: Increment
    known: Increment
    wanted: Increment
    trained: Increment
    pushed: Increment = 0
    closed: Increment = 0


class Speed(NamedTuple):
    """A BSP worker's speed, estimated from its recent steps, in seconds.

    Attributes:
        example: Compute time per example.
        transfer: Network time per table-sized array.
        step: Duration of a whole step, including the wait for other workers; 0 if unknown.
        warm: False until enough steps were measured to compare this worker with others.
        fixed: The worker's own time in every step, whatever its share, as for an optimizer or a loader.
        periodic: Its own time for work between some steps only, such as a validation, averaged over
            all steps. Neither this nor ``fixed`` includes a wait for other workers.
        payload: The mean of the bytes of one gradient and of the reply to it, after compression. It
            includes the bytes that stay on the worker's host.
    """

    example: Duration = 0.0
    transfer: Duration = 0.0
    step: Duration = 0.0
    warm: bool = True
    fixed: Duration = 0.0
    periodic: Duration = 0.0
    payload: Increment = 0


class LinkSpeed(NamedTuple):
    """The speed of a host's own link to the other hosts, in seconds.

    Attributes:
        byte: The time per byte in the slower direction, which is the inverse of the link's rate.
        round_trip: The time of a round trip while the link is idle.
    """

    byte: Duration = 0.0
    round_trip: Duration = 0.0


class RangeDone(NamedTuple):
    """The metrics of one SSP or ASP push, with which a worker has trained up to `position`."""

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


Place = Literal["prepare", "epoch_start", "step", "loop_end"]
"""Where a script's boundary is: at its first ``prepare``, before an epoch's opening code, between two
steps, or as the last boundary of a loop over steps.
"""


class PlanSwitch(NamedTuple):
    """Asks a script's members to wait at a boundary, where the scheduler takes the spares out.

    Attributes:
        number: The generation of the first plan that has announced it.
        leaving: The spares among the members.
        successor: The next main worker, if the current one is a spare.
    """

    number: Increment
    leaving: list[PeerId]
    successor: PeerId | None


class ReplicaPlan(NamedTuple):
    """The workers of a script, and their roles.

    Attributes:
        generation: The plan's number within the attempt, from 1.
        members: The workers, the oldest first. The first is never a newcomer.
        shares: The microbatches that each member gets per step.
        main: The main worker, or None while that role is vacant.
        source: The member that saves the state and reports the progress. It is the main worker if that
            is confirmed, and otherwise the oldest member.
        hold: If set, the members must wait at this kind of boundary until a later plan lets them go on.
        restarting: The member that must start its script again, in order to become the main worker.
        awaits_main: True if the members must take no further step until there is a main worker.
        main_left_at: The step before which a main worker has last left gracefully, with its work done.
        out_of_memory_at: The step in which a member has last run out of memory after it had trained.
        switch: If set, the members wait for it at the boundary after the one at which they adopt it.
    """

    generation: Increment
    members: list[PeerId]
    shares: list[Increment]
    main: PeerId | None = None
    source: PeerId | None = None
    hold: Place | None = None
    restarting: PeerId | None = None
    awaits_main: bool = False
    main_left_at: Increment | None = None
    out_of_memory_at: Increment | None = None
    switch: PlanSwitch | None = None

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step."""
        return sum(self.shares)

    def holds_at(self, place: Place) -> bool:
        """Return True if the members must wait for a later plan at a boundary of this kind.

        No checkpoint can be saved at the start of an epoch, so only ``hold`` keeps them there.
        """
        return place == self.hold or (self.awaits_main and place != "epoch_start")


class Cursor(NamedTuple):
    """Where a script's members are after a step. The scheduler only passes it on to newcomers.

    Attributes:
        position: The number and the iteration of each of their open loops.
        batches: How many batches they have drawn from the data of the innermost loop.
    """

    position: Annotated[list[int], Field(max_length=64)]
    batches: Increment


class Preview(NamedTuple):
    """Names a saved state from which a newcomer gets ready, while the members train on.

    Attributes:
        number: Its number within the attempt.
        source: The member that saves it, or None for the checkpoint from which the attempt has started.
    """

    number: int
    source: PeerId | None


Readiness = Literal["step", "epoch_start"]
"""Where a newcomer can take the members' state: at any boundary, or only at the start of an epoch."""

MAX_RECORDS = 512
"""The most records in one report."""
MAX_RECORDS_BYTES = 96 << 10
"""The most bytes that the records of one report may have; see `ScriptRecord.size`."""
MIN_EVENT_BYTES = MAX_RECORDS_BYTES // 32
"""An epoch or a validation counts as at least this large, which also limits their number."""
MAX_NAMED_METRICS = 5
"""The most metrics that one warning names."""
Activity = Literal["script", "seeking", "computing", "waiting", "ending"]
"""What a script is doing: its own code, a seek in its data, a microbatch, or waiting in a collective
or at its end.
"""
MAX_REASONS = 64
"""The most workers that were turned away, and the most causes of inexactness, that a run keeps."""
MAX_REASON_CHARS = 500
Reason = Annotated[str, Field(max_length=MAX_REASON_CHARS)]
Reasons = Annotated[list[Reason], Field(max_length=MAX_REASONS)]
ReasonsByWorker = Annotated[dict[str, Reason], Field(max_length=MAX_REASONS)]

Rejection = Literal["deferred", "turned_away"]
"""What becomes of a worker that is not admitted: it tries again at an epoch's start, or it exits."""
Outcome = Literal[
    "done", "stopped", "left", "lost", "restarting", "behind", "out_of_memory", Rejection
]
"""How a script's worker ends. With "lost", it asks for another attempt from the last checkpoint. With
"restarting", it starts its script again in order to become the main worker. With "behind", it does so
in order to wait for the next epoch, because it could not catch up. With "out_of_memory", it comes back
with smaller microbatches or never, so no limit on failures has to count it.
"""


class ScriptRecord(NamedTuple):
    """An event in a script that a worker reports to the scheduler, after `step` steps.

    Its `kind` is "step" for a finished step, "epoch" for the end of `epoch`, "validation" for logged
    metrics, or "saved" for a checkpoint, for which the scheduler must capture its own state.
    `omitted` has the first names, quoted, of the metrics that exceed `METRIC_LIMIT`.
    A step can have up to `max_microbatches`, or one for each example if that is 0.
    """

    kind: Literal["step", "epoch", "validation", "saved"]
    step: Increment
    epoch: Increment = 0
    examples: Increment = 0
    metrics: Annotated[dict[MetricName, float], Field(max_length=METRIC_LIMIT.metrics)] = {}  # noqa: RUF012
    learning_rate: RateValue | None = None
    omitted: Annotated[list[MetricName], Field(max_length=MAX_NAMED_METRICS)] = []  # noqa: RUF012
    max_microbatches: Increment = 0

    def with_metrics(self, metrics: Mapping[str, float]) -> ScriptRecord:
        """Return a copy with as many of ``metrics`` as fit, in their order but with the loss first."""
        names = sorted(metrics, key=lambda name: name != "loss")
        kept = {name: float(metrics[name]) for name in METRIC_LIMIT.select(names)}
        omitted = [name for name in names if name not in kept][:MAX_NAMED_METRICS]
        return self._replace(metrics=kept, omitted=[f"{name!r:.200}" for name in omitted])

    @property
    def size(self) -> int:
        """The bytes that this record counts toward `MAX_RECORDS_BYTES`."""
        size = encoded_size([*self.metrics, *self.omitted])
        if self.kind in ("epoch", "validation"):
            return max(size, MIN_EVENT_BYTES)
        return size


class RoleNote(NamedTuple):
    """The part of a `CheckIn` that concerns the main worker's role.

    Attributes:
        is_main: True if the worker has come here as the main worker.
        returned_before: If the main worker returns its files to the driver, the step before which all
            have arrived.
        is_leaving: True if the main worker leaves at the next boundary.
        wants_meetings: True if the workers should wait for the main worker at the end of each step.
    """

    is_main: bool = False
    returned_before: Increment | None = None
    is_leaving: bool = False
    wants_meetings: bool = False


class ReplicaProgress(NamedTuple):
    """The part of a `Report` that tells the scheduler how far a script's worker is, and what it does.

    Attributes:
        generation: The generation of the plan that it has adopted.
        collective: The number of the last collective that it has begun.
        step: The steps that it has taken.
        examples: The examples that it has computed.
        activity: What it is doing.
        seconds: For how long it has been doing that.
        longest: The longest time that it has needed for a subtree of microbatches.
        failing: For how long its requests to a reducer have been failing.
        near_driver: True if it is on the driver's host.
        speed: Its speed, if it has taken a step since its previous report.
        records: If it is the source, what has happened since its previous report.
        length: The steps and the epochs at which the script's current loops will end, if it says so.
        published: The generation of the plan whose joining workers can now fetch this worker's state.
        unpublished: True if it has failed to publish that state.
        outcome: How the worker ends. It is set only in the worker's last report.
        reason: The cause of an ``outcome`` that is "lost" or a `Rejection`.
        published_at: The kind of boundary at which it has saved the state for ``published``.
        longest_in_script: The longest time that its script has taken between two collectives.
        confirmed: True once it has shown that it agrees with the older workers.
        is_deferred: True if it has failed to join within an epoch, and must join at the start of one.
        holding: The kind of boundary at which it waits because of `ReplicaPlan.hold`.
        cursor: If it is a member, its position.
        saved_preview: The number of a preview that it has just offered, or 0.
        wanted_preview: While it awaits or fetches a preview, the lowest number that it accepts; else 0.
        readiness: Where it can enter the plan, once it has got ready from a preview.
        lag: Why it cannot catch up, as a sentence for the user that follows its name.
        skipped_setup: True if its script has skipped set-up code that only the main worker runs.
        restart_obstacle: Why it cannot restart as `ReplicaPlan.restarting` asks, such as an edit to the
            script's code.
        main_gaps: The steps in which it has skipped code that no main worker may have completed.
        not_bit_identical: Why it has found that the run is not bit-identical to others.
        switch: The number of the last `PlanSwitch` for which it has waited, or 0.
        switch_obstacle: Why it must not start its script again in that switch.
        delivers_files: False if the files that it would write as the main worker stay on another host.
        has_main_code: True if its script has code that only the main worker runs.
    """

    generation: Increment
    collective: Annotated[int, Field(ge=0)]
    step: Increment
    examples: Increment
    activity: Activity
    seconds: Duration
    longest: Duration
    failing: Duration
    near_driver: bool
    speed: Speed | None
    records: Annotated[list[ScriptRecord], Field(max_length=MAX_RECORDS)]
    length: tuple[Increment | None, Increment | None] | None = None
    published: ReplicaPlan | None = None
    unpublished: bool = False
    outcome: Outcome | None = None
    reason: str = ""
    published_at: Place = "step"
    longest_in_script: Duration = 0.0
    confirmed: bool = False
    is_deferred: bool = False
    holding: Place | None = None
    cursor: Cursor | None = None
    saved_preview: Increment = 0
    wanted_preview: Increment = 0
    readiness: Readiness | None = None
    lag: Annotated[str, Field(max_length=500)] | None = None
    skipped_setup: bool = False
    restart_obstacle: str | None = None
    main_gaps: Annotated[list[tuple[Increment, Increment]], Field(max_length=MAX_GAPS)] = []  # noqa: RUF012
    not_bit_identical: Reasons = []  # noqa: RUF012
    switch: Increment = 0
    switch_obstacle: str | None = None
    delivers_files: bool = True
    has_main_code: bool = False


@message(3008)
class CheckIn:
    """What a script's worker tells the others in each collective, through a reducer.

    Attributes:
        rank: The worker's index in the adopted plan.
        note: The bytes that this worker shares with all others, who find them in `Total.workers`.
        plan: A newer plan, if it knows one. All workers adopt the newest at their next boundary.
        role: What it says about the main worker's role.
        hosts: The number of hosts that have a reducer in its cluster map.
    """

    rank: Increment
    note: bytes
    plan: ReplicaPlan | None = None
    role: RoleNote = RoleNote()
    hosts: Annotated[int, Field(gt=0, le=1 << 16)] = 1


@message(3009)
class PlanState:
    """Reply to `AwaitPlan`: the plan of a script's run, and any request to save or stop.

    Attributes:
        plan: The newest plan, if the attempt has started.
        start: The plan under which this worker starts, once its state is available.
        checkpoint: The number of the checkpoint that the source must save, or 0.
        stop: True if the source must save a checkpoint and end the run.
        status: The run's status, or "lost" if another attempt follows.
        error: Why the run has failed.
        steps: The steps that the scheduler has counted.
        place: If this worker is a newcomer, the kind of boundary at which its state was saved.
        can_resume: False if a failed admission suggests that the script would not resume exactly.
        preview: The preview from which this worker gets ready, if it has no state yet.
        cursor: For such a worker, the members' position.
        fell_behind: True if an earlier process of this worker could not catch up within an epoch.
        preview_request: The number of the preview that this member must save, or 0.
        previews_in_use: The numbers of the previews that must not be deleted yet.
    """

    plan: ReplicaPlan | None = None
    start: ReplicaPlan | None = None
    checkpoint: int = 0
    stop: bool = False
    status: str = "running"
    error: str | None = None
    steps: int = 0
    place: Place | None = None
    can_resume: bool = True
    preview: Preview | None = None
    cursor: Cursor | None = None
    fell_behind: bool = False
    preview_request: int = 0
    previews_in_use: list[int] = field(default_factory=list)

    @property
    def key(self) -> list[int]:
        """A summary of this state by which `AwaitPlan` detects changes that a worker must act on."""
        generation = self.plan.generation if self.plan is not None else 0
        flags = self.start is not None, self.stop, self.status != "running"
        key = [generation, self.checkpoint, *map(int, flags), self.preview_request]
        key += [len(self.previews_in_use), *self.previews_in_use]
        if self.preview is not None:
            key.append(self.preview.number)
        if self.cursor is not None:
            key += self.cursor.position
        return key


@message(3010)
class AwaitPlan(RequestMessage[PlanState]):
    """Ask the scheduler for a script's current plan, and for any request to save or stop.

    This is a long poll. `known` is the `PlanState.key` of the worker's previous reply, and the
    scheduler replies as soon as the key differs from it.
    """

    run: str
    worker: str
    incarnation: int
    known: list[int]


@message(3011)
class Report(RequestMessage[Ack | SyncState | Work]):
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
        sync: The worker's position in DiLoCo, to which the reply is a `SyncState`.
        host: The host part of the worker's address.
        replica: The position of a script's worker.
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
    sync: SyncProgress | None = None
    full_shard: str | None = None
    host: str = ""
    replica: ReplicaProgress | None = None


@message(3012)
class Heartbeat(RequestMessage[Ack]):
    """Shows that a worker is alive, also while it computes or prepares.

    Attributes:
        preparing: What a worker that has not joined the run yet is doing, such as "loading data".
        transferring: True if a slow transfer made progress since the previous heartbeat.
    """

    run: str
    worker: str
    incarnation: int
    preparing: str | None = None
    transferring: bool = False


@message(3013)
class PullPermit:
    """Reply to `RequestPull`.

    Attributes:
        ready: Whether the worker may pull. If False, it must poll again.
        min_step: Step of the slowest worker that holds an assignment.
        chain_version: The worker must know at least this chain version of the table to pull.
    """

    ready: bool
    min_step: int
    chain_version: int = 0


@message(3014)
class RequestPull(RequestMessage[PullPermit]):
    """Wait until the SSP staleness bound permits a worker to pull for `step`."""

    run: str
    worker: str
    incarnation: int
    step: int


@message(3015)
class RunStatus:
    """Reply to `WatchRun`: the run's status document and its change counter `revision`."""

    revision: int
    state: Annotated[RunDocument, SkipValidation]
    driver_silent: bool = False
    """True if the driver has not polled the scheduler for the run's ``recovery_timeout``."""


@message(3016)
class WatchRun(RequestMessage[RunStatus]):
    """Long-poll a run's status until its `revision` exceeds `after` or the poll times out."""

    run: str
    after: int


class BestWeights(NamedTuple):
    """Identifies the weights with the best validation result so far.

    Attributes:
        pass_id: The validation pass.
        step: In BSP, the weights at the start of this step. None means the current weights.
        validation: The validation result.
    """

    pass_id: int
    step: int | None
    validation: Validation


class LoneHost(NamedTuple):
    """The ``host`` on which a run trains alone, or is about to. Each question has a new ``number``."""

    number: int
    host: str


@message(3017)
class Directive:
    """Reply to `AwaitDirective`: the actions that a run needs from its driver.

    Attributes:
        revision: The run's change counter.
        attempt: The run's current attempt.
        initializing: True if the driver must upload the checkpoint or initial weights for this attempt,
            if there are any.
        save_best: If set, the driver must save these weights as the best model and send
            `BestModelSaved`. Training waits until then.
        checkpoint: Number of the next checkpoint, or None if none can be taken now.
        checkpoint_requested: An operator requested a checkpoint.
        finished: The run has ended; fetch the result.
        state: The run's status document.
        lost: The attempt has lost its script's state, so the driver must start another.
        lone_host: If set, the driver must keep checkpoints on another machine, and send `SetSafeguard`.
    """

    revision: int
    attempt: int
    initializing: bool
    save_best: BestWeights | None
    checkpoint: int | None
    checkpoint_requested: bool
    finished: bool
    state: Annotated[RunDocument, SkipValidation]
    lost: bool = False
    lone_host: LoneHost | None = None


@message(3060)
class SetSafeguard(RequestMessage[Ack]):
    """The driver's answer to `Directive.lone_host`, which it sends again if that answer changes.

    Attributes:
        run: The run's name.
        number: The `LoneHost.number` of the question.
        place: Tells the user where the checkpoints are, if they would survive that host.
        obstacle: Otherwise, why the run must not depend on that host.
    """

    run: str
    number: int
    place: str | None
    obstacle: str | None


@message(3018)
class AwaitDirective(RequestMessage[Directive]):
    """Long-poll for the scheduler's instructions to the driver, until `revision` exceeds `after`."""

    run: str
    after: int


@message(3019)
class StopRun(RequestMessage[Ack]):
    """Stop a run gracefully: assign no new work and let work in progress finish."""

    run: str
    reason: str


@message(3020)
class SnapshotAt:
    """Reply to `TakeSnapshot` and `AwaitSnapshot`: the scheduler's state for a checkpoint.

    Attributes:
        step: In BSP, the state matches the weights at the start of this step. None means that it
            matches the current weights.
        state: See `paramserver.scheduler.machine.progress.SavedProgress`. None if `step` has not been
            reached; use `AwaitSnapshot` to wait for it.
        unavailable: There will be no state for `step`: training ended, no workers are left, or the
            step has passed.
        chain_version: The driver may read the current weights only from primaries that have at least
            this chain version.
    """

    step: int | None
    state: dict[str, object] | None
    unavailable: bool = False
    chain_version: int = 0


@message(3021)
class StepLoss:
    """Reply to `AwaitStep`.

    Attributes:
        examples: Number of examples in the step; None if the step is still open, and 0 if the run
            ended before the step closed.
        loss: Loss summed over those examples.
        stopping: The run is stopping, so the driver must end it with the best weights.
    """

    examples: int | None
    loss: float
    stopping: bool


@message(3022)
class AwaitStep(RequestMessage[StepLoss]):
    """Ask for the loss of `step`, which a solver such as L-BFGS needs to choose the next weights.

    The request is a long poll that completes once all microbatches of the step are reported.
    """

    run: str
    step: int


@message(3023)
class SolverStepDone(RequestMessage[Ack]):
    """The driver's solver has set the weights for `step`.

    Attributes:
        next_minibatch: Advance to the next minibatch instead of reusing the current one.
        finished: End training with these weights.
    """

    run: str
    step: int
    next_minibatch: bool
    finished: bool


@message(3024)
class TakeSnapshot(RequestMessage[SnapshotAt]):
    """Request the scheduler's state for a checkpoint.

    Attributes:
        ahead: In BSP with active workers, take the snapshot this many steps from now. Otherwise the
            snapshot is taken immediately.
        committed: The step that all slices have reached. The driver sends it if the workers died before
            they could report it.
    """

    run: str
    ahead: int
    committed: int | None = None


@message(3025)
class AwaitSnapshot(RequestMessage[SnapshotAt]):
    """Wait for the snapshot of the run's state at `step`, which `TakeSnapshot` has requested."""

    run: str
    step: int


@message(3026)
class ResumeRun(RequestMessage[Ack]):
    """Resume a run from checkpoint `state`; the shards hold weights with `updates` updates."""

    run: str
    state: dict[str, object]
    updates: int


@message(3027)
class CheckpointRequested:
    """Reply to `RequestCheckpoint`: any checkpoint numbered `number` or higher satisfies it."""

    number: int


@message(3028)
class RequestCheckpoint(RequestMessage[CheckpointRequested]):
    """Ask the scheduler to have the run's driver write a checkpoint."""

    run: str


@message(3029)
class CheckpointDone(RequestMessage[Ack]):
    """The driver wrote checkpoint `number` to `directory`, or failed with `error`."""

    run: str
    number: int
    directory: str | None
    error: str | None


@message(3030)
class SetBatchSize(RequestMessage[Ack]):
    """Change a run's batch size, starting with the next window (BSP) or assignment (SSP, ASP)."""

    run: str
    batch_size: int


@message(3031)
class SetLearningRate(RequestMessage[Ack]):
    """Replace a run's schedule with a constant rate, starting with the next window or assignment."""

    run: str
    learning_rate: RateValue


@message(3032)
class SetWorkerEnabled(RequestMessage[Ack]):
    """Stop or resume giving work to every incarnation of the worker called `name`."""

    run: str
    name: str
    enabled: bool


@message(3033)
class Leave(RequestMessage[Ack]):
    """A worker shuts down gracefully: it has reported all results and accepts no more work."""

    run: str
    worker: str
    incarnation: int


@message(3034)
class BestModelSaved(RequestMessage[Ack]):
    """The driver has saved the best weights, found by validation pass `pass_id`.

    Attributes:
        in_progress: True if the driver is still downloading or writing them: keep waiting.
    """

    run: str
    pass_id: int
    in_progress: bool = False


@message(3035)
class EvalStatsChunk:
    """Reply to `FetchEvalStats`: the next `chunk` of the statistics, and their total `size`.

    The size is 0 if the scheduler has no statistics for the range.
    """

    size: int
    chunk: bytes


@message(3036)
class FetchEvalStats(RequestMessage[EvalStatsChunk]):
    """Fetch the evaluation statistics of the test range at `start`, from byte `offset`."""

    run: str
    start: int
    offset: int


class DataFile(NamedTuple):
    """A file of a follow run. The `fingerprint` identifies its examples to the workers."""

    name: str
    fingerprint: str
    examples: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]


@message(3037)
class LearnFile(RequestMessage[Ack]):
    """Ask the scheduler of a follow run to score `file` and then train on it.

    The request is ignored unless the run has learned exactly `files` files, so it is safe to retry.
    """

    run: str
    attempt: int
    files: int
    file: DataFile


class VersionDone(NamedTuple):
    """The driver's report that it has saved a new version of a follow run in `directory`.

    See `paramserver.checkpoint.manifest.Version` for the other fields.
    """

    number: Increment
    file: str | None
    score: dict[str, Annotated[float, Field(allow_inf_nan=False)]]
    restored_from: int | None
    directory: str


@message(3038)
class FeedStatus(RequestMessage[Ack]):
    """Tell a follow run's scheduler the newest version, the quarantined files and any I/O error.

    The driver sends this, and the scheduler shows it in the run's status; see `FollowDocument`.
    """

    run: str
    attempt: int
    version: VersionDone | None
    quarantined: Increment
    last_quarantined: str | None
    error: str | None


@message(3039)
class SetTurnedAway(RequestMessage[Ack]):
    """Tell a script's scheduler why the driver has turned ``workers`` away, for its checkpoints."""

    run: str
    workers: ReasonsByWorker


@message(3070)
class ReportLinkReply:
    """Reply to `ReportLink`, from which a host decides when to measure again, and with whom.

    Attributes:
        step: The seconds of a recent step; 0 if unknown.
        is_spare: True if the host is a spare host.
        saves_traffic: True if the run communicates so rarely that a measurement would add much to it.
        fastest: The fastest link of any other host.
        slow_hosts: The hosts whose links are much slower than the fastest of all.
    """

    step: Duration
    is_spare: bool
    saves_traffic: bool
    fastest: LinkSpeed | None
    slow_hosts: list[str]


@message(3071)
class ReportLink(RequestMessage[ReportLinkReply]):
    """Report the newest measurement of a host's link, or None before the first."""

    run: str
    host: Annotated[str, Field(max_length=300)]
    link: LinkSpeed | None

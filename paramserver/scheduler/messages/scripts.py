"""The plan of a script's run, and the progress of its workers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import field
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from paramserver.base import PeerId
from paramserver.config import MAX_LOCAL_STEPS, METRIC_LIMIT, MetricName, RateValue, encoded_size
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.gaps import MAX_GAPS
from paramserver.scheduler.messages.common import DriftReport, Duration, Increment
from paramserver.scheduler.messages.speeds import LinkSpeed, Speed

Place = Literal["prepare", "epoch_start", "step", "loop_end"]
"""Where a script's boundary is: at its first ``prepare``, before an epoch's opening code, between two
steps, or as the last boundary of a loop over steps.
"""


class PlanSwitch(NamedTuple):
    """Asks a script's members to wait at a boundary, where the scheduler takes the spares out.

    Attributes:
        number: The generation of the first plan that has announced it.
        leaving: The spares among the members.
        new_main: The next main worker, if the current one is a spare.
    """

    number: Increment
    leaving: list[PeerId]
    new_main: PeerId | None


class MemberPlan(NamedTuple):
    """The workers of a script, and their roles.

    Attributes:
        generation: The plan's number within the attempt, from 1.
        members: The workers, the oldest first. The first is never a newcomer.
        shares: The microbatches that each member gets per step.
        hosts: For each member, the rank of the first member on its host.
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
    hosts: list[Increment]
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
        steps_per_second: Their speed, or 0 until they have measured it.
    """

    position: Annotated[list[int], Field(max_length=64)]
    batches: Increment
    steps_per_second: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0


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
"""The least that the record of an epoch or a validation counts toward `MAX_RECORDS_BYTES`.

This limits the number of such records in a report.
"""
MAX_NAMED_METRICS = 5
"""The most metrics that one warning names."""
Activity = Literal["script", "seeking", "computing", "waiting", "ending"]
"""What a script is doing: its own code, a seek in its data, a microbatch, or waiting in a collective
or at its end.
"""
MAX_REASONS = 64
"""The most that a run keeps of each: workers that were turned away, causes of inexactness, warnings."""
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


def merge_warnings(known: list[str], new: list[str]) -> list[str]:
    """Return `Reasons` with the first warning of each kind.

    Those of a kind differ only in numbers, except those in names such as "worker-1" or "train.py:40".
    """
    kinds: dict[str, str] = {}
    for warning in known + new:
        kinds.setdefault(re.sub(r"(?<![-:\w])[0-9][0-9,.e+]*", "", warning), warning)
    return list(kinds.values())[:MAX_REASONS]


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
        wants_step_barriers: True if the members should wait for the main worker after each step.
    """

    is_main: bool = False
    returned_before: Increment | None = None
    is_leaving: bool = False
    wants_step_barriers: bool = False


class LocalStepsReport(NamedTuple):
    """How a script's workers take their local steps.

    Attributes:
        local_steps: The steps of a cycle, in which each weight is averaged once.
        computing: If the run has chosen that number, and it has settled, the part of their time for
            which the workers compute.
        merge_seconds: The duration of the last merge of the whole model.
        drift: That of the last cycle, if it has ended.
    """

    local_steps: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)]
    computing: Annotated[float, Field(ge=0, le=1)] | None = None
    merge_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    drift: DriftReport | None = None


class MemberProgress(NamedTuple):
    """The part of a `Report` that tells the scheduler how far a script's worker is, and what it does.

    Attributes:
        generation: The generation of the plan that it has adopted.
        collective: The number of the last collective that it has begun.
        step: The steps that it has taken.
        examples: The examples that it has computed.
        activity: What it is doing.
        seconds: For how long it has been doing that.
        longest: The longest time that it has needed for a subtree of microbatches, or for its script
            between two collectives of its first step.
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
        holding: The kind of boundary at which it waits because of `MemberPlan.hold`.
        cursor: If it is a member, its position.
        saved_preview: The number of a preview that it has just offered, or 0.
        wanted_preview: While it awaits or fetches a preview, the lowest number that it accepts; else 0.
        readiness: Where it can enter the plan, once it has got ready from a preview.
        lag: Why it cannot catch up, as a sentence for the user that follows its name.
        skipped_setup: True if its script has skipped set-up code that only the main worker runs.
        restart_obstacle: Why it cannot restart as `MemberPlan.restarting` asks, such as an edit to the
            script's code.
        main_gaps: The steps in which it has skipped code that no main worker may have completed.
        not_bit_identical: Why it has found that the run is not bit-identical to others.
        warnings: The warnings about the script that it has logged.
        switch: The number of the last `PlanSwitch` for which it has waited, or 0.
        switch_obstacle: Why it must not start its script again in that switch.
        delivers_files: False if the files that it would write as the main worker stay on another host.
        has_main_code: True if its script has code that only the main worker runs.
        local_steps: Its last report about local steps, if it takes any.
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
    published: MemberPlan | None = None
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
    warnings: Reasons = []  # noqa: RUF012
    switch: Increment = 0
    switch_obstacle: str | None = None
    delivers_files: bool = True
    has_main_code: bool = False
    local_steps: LocalStepsReport | None = None


@message(3008)
class CheckIn:
    """What a script's worker tells the others in each collective, through a reducer.

    Attributes:
        rank: The worker's index in the adopted plan.
        note: The bytes that this worker shares with all others, who find them in `Total.workers`.
        plan: A newer plan, if it knows one. All workers adopt the newest at their next boundary.
        role: What it says about the main worker's role.
        hosts: The number of hosts that have a reducer in its cluster map.
        in_flight: The bytes that the slowest link should have in flight; 0 if that is unknown.
    """

    rank: Increment
    note: bytes
    plan: MemberPlan | None = None
    role: RoleNote = RoleNote()
    hosts: Annotated[int, Field(gt=0, le=1 << 16)] = 1
    in_flight: Increment = 0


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
        link: The lowest rate and the longest round trip of the links of the plan's hosts, if known.
    """

    plan: MemberPlan | None = None
    start: MemberPlan | None = None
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
    link: LinkSpeed | None = None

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

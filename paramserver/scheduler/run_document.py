"""The status document of a run, and the typed events of the journal that it carries.

`paramserver.scheduler.machine.report.describe` builds the document. Progress output, the status page
and a run's result are rendered from it. All values are JSON-serializable, and times are in seconds.
"""

from __future__ import annotations

from typing import Literal, TypedDict

Metrics = dict[str, float]
"""Means over examples by metric name: "loss" first, then the others in alphabetical order."""


class JournalEntry(TypedDict):
    """The fields that every event in the scheduler's journal has.

    Attributes:
        seq: Sequence number; consecutive within an attempt, starting at 1.
        elapsed: Time of the event, in seconds since the attempt started.
    """

    seq: int
    elapsed: float


class EpochEnd(JournalEntry):
    """An epoch finished.

    Attributes:
        epoch: Number of the epoch, starting at 1.
        total_epochs: Number of epochs that the run is configured to train.
        step: Steps since the start of the run.
        examples: Examples trained since the start of the run.
        metrics: Training metrics over the epoch's examples.
        learning_rate: Learning rate of the next update.
        seconds: Training time since the start of the run.
        pretraining: Name of the layer pretrained in this epoch, or None. The loss of a
            pretraining epoch is a reconstruction error.
    """

    kind: Literal["epoch"]
    epoch: int
    total_epochs: int
    step: int
    examples: int
    metrics: Metrics
    learning_rate: float
    seconds: float
    pretraining: str | None


class ValidationEnd(JournalEntry):
    """A validation finished after `epoch` epochs; `best` is True if it is the best so far."""

    kind: Literal["validation"]
    epoch: int
    step: int
    metrics: Metrics
    best: bool


WorkerEventKind = Literal[
    "preparing",
    "joined",
    "left",
    "evicted",
    "straggling",
    "recovered",
    "disabled",
    "enabled",
    "rejected",
    "deferred",
    "promoted",
]


class WorkerEvent(JournalEntry):
    """A worker's state changed. "recovered" means that it rejoined or stopped straggling."""

    kind: WorkerEventKind
    message: str
    worker: str
    reason: str | None


class PhaseEvent(JournalEntry):
    """The run entered a phase: "initialize", "train", "evaluate" or "finished"."""

    kind: Literal["phase"]
    message: str
    phase: str


class CheckpointEvent(JournalEntry):
    """A checkpoint was written to `directory`, or failed with `error`."""

    kind: Literal["checkpoint"]
    message: str
    directory: str | None
    error: str | None


class BatchSizeEvent(JournalEntry):
    """An operator changed the batch size."""

    kind: Literal["batch_size"]
    message: str
    batch_size: int


class LearningRateEvent(JournalEntry):
    """An operator set the learning rate.

    In BSP, the rate applies from `first_step`. In SSP and ASP, `first_step` is None.
    """

    kind: Literal["learning_rate"]
    message: str
    learning_rate: float
    first_step: int | None


class MicrobatchesEvent(JournalEntry):
    """The number of microbatches per step has changed."""

    kind: Literal["microbatches"]
    message: str
    microbatches: int


class LocalStepsEvent(JournalEntry):
    """The automatic number of local steps has settled."""

    kind: Literal["local_steps"]
    message: str
    local_steps: int


class SparesEvent(JournalEntry):
    """The run has set workers aside or uses some again, and now has `spares` of them."""

    kind: Literal["spares"]
    message: str
    spares: int


class HintEvent(JournalEntry):
    """The run is slower than it could be, or lacks a main worker."""

    kind: Literal["hint"]
    message: str


Notice = (
    WorkerEvent
    | PhaseEvent
    | BatchSizeEvent
    | LearningRateEvent
    | MicrobatchesEvent
    | LocalStepsEvent
    | SparesEvent
    | HintEvent
)
"""The events that are not periodic; the status page lists their messages."""
JournalEvent = EpochEnd | ValidationEnd | CheckpointEvent | Notice


class Validation(TypedDict):
    """The validation metrics of the weights after `epoch` epochs and `steps` steps."""

    epoch: int
    steps: int
    metrics: Metrics


class Validations(TypedDict):
    """The most recent and the best validation; both are None before the first validation."""

    last: Validation | None
    best: Validation | None


class StalenessDocument(TypedDict):
    """How stale the weights were from which the workers have computed their pushes.

    Attributes:
        mean: The mean number of pushes that a slice has applied between a pull and its push.
        bound: In SSP, the most pushes by which a worker may be ahead of the slowest; else None.
        max_lead: In SSP, the most by which one has been; else 0.
    """

    mean: float
    bound: int | None
    max_lead: int


class CurveDocument(TypedDict):
    """A learning curve as columns of equal length; a metric is None where a point lacks it."""

    examples: list[int]
    metrics: dict[str, list[float | None]]
    learning_rate: list[float]


class CheckpointDocument(TypedDict):
    """The last requested and the last completed checkpoint of a run, and its directory or error."""

    requested: int
    number: int
    directory: str | None
    error: str | None


class WorkerDocument(TypedDict):
    """An active worker.

    Attributes:
        kind: Devices of the same kind compute bit-identical results.
        examples: The examples that this incarnation has trained on.
        responds: False if it has lost its connection, or has missed several heartbeats.
    """

    incarnation: int
    device: str
    kind: str
    step: int
    examples: int
    samples_per_second: float
    seconds_since_contact: float
    responds: bool


class TimeDocument(TypedDict):
    """The seconds spent computing, on the network and waiting, as in `TimeBreakdown`."""

    compute: float
    network: float
    waiting: float


class TimeBreakdownDocument(TypedDict):
    """How the workers spent their training time in this attempt.

    Attributes:
        total: The sum over all workers, including all that have left.
        workers: By name, the active workers and those that left most recently.
    """

    total: TimeDocument
    workers: dict[str, TimeDocument]


class SpareDocument(TypedDict):
    """Why a worker is a spare, and the seconds until it is reconsidered; None after the run."""

    reason: str
    retry_seconds: float | None


class HostGain(TypedDict):
    """What a host in use adds to the speed of a run.

    Attributes:
        name: The name of its first worker.
        speedup: The run's speed, divided by its estimated speed without the host.
    """

    name: str
    speedup: float


class AdviceDocument(TypedDict):
    """The one setting that would speed up a run most.

    Attributes:
        setting: What to pass on the command line, or to change in the script.
        speedup: The estimated factor by which the examples per second would rise.
        changes_learning: True if the setting changes the model by more than rounding.
        message: All of this in one line.
    """

    setting: str
    speedup: float
    changes_learning: bool
    message: str


StepLimit = Literal["compute", "fixed", "transfer", "latency", "overhead"]
"""A part of a step: one of `StepCost`, or the measured time that those parts do not account for."""


class SpeedDocument(TypedDict):
    """Why a run is as fast as it is. Only `step_seconds` is measured; the other figures are estimates.

    Attributes:
        step_seconds: The duration of a recent step.
        limit: The largest part of that step.
        message: Both in one line, which names the host that causes the limit.
        hosts: The hosts in use, the most useful first; empty if there is only one.
        advice: None if no setting would help much.
    """

    step_seconds: float
    limit: StepLimit
    message: str
    hosts: list[HostGain]
    advice: AdviceDocument | None


EvictionCause = Literal[
    "failed", "stalled", "left", "restarting", "switching", "not_admitted", "out_of_memory"
]
"""Why a worker is no longer in a run.

- "failed": it has died, hung or reported an error, or it depended on a worker that has.
- "stalled": one call of its device has outlasted ``cluster.progress_timeout``.
- "left": it has shut down gracefully.
- "restarting": it starts its script again, to become the main worker.
- "switching": it does so to wait as a spare, or to take the main role from one. Nothing has failed.
- "not_admitted": it has joined a script's run, but does not compute what the others do.
- "out_of_memory": its script has run out of memory.
"""


class RunDocument(TypedDict):
    """The status of a run.

    Attributes:
        status: "running", "done", "stopped" or "failed".
        cause: The name of the class of `error`, such as "Diverged".
        epochs: Completed epochs.
        pretraining: Name of the layer being pretrained, or None.
        step: The current BSP step.
        final_step: The BSP step of the newest weights; None in SSP and ASP.
        steps: Updates applied to the weights.
        total_examples: Examples after which training ends; the last epoch may be cut short.
        elapsed: Time since the attempt started.
        seconds: Training time over all attempts, excluding validation.
        longest_pause: Longest time between two steps.
        speed: The latest explanation of the speed. It is None at first, for a single worker, and in
            the modes that the model of a step does not cover.
        loss: Training loss of the last epoch, or of recent examples during the first epoch.
        metrics: Training metrics of recent examples, or of the last epoch once training has ended.
        test_metrics: Metrics on the test data; empty until the final evaluation has finished.
        pushes: Number of pushes by outcome.
        waits_for: What the run is blocked on, or None.
        curves: The "training" and "validation" curves.
        events: The most recent events of this attempt, ordered by sequence number.
        local_steps: The steps of a cycle; None if workers push each gradient.
        drift: How far a worker was from the others in its last cycle, as a part of the norm of the
            weights. It is at most 1, and None in synchronous steps.
        rate_factor: The number by which that worker multiplies `learning_rate`, or None likewise.
        crash_risk: What the loss of the only host in use would cost, if the others are spare hosts.
        earlier_examples: The examples that the former incarnations of each worker have trained on.
        spares: The workers that are set aside, by name. They may also be among the `workers`.
        stragglers: Why each straggling worker is making no progress, by name.
        stalls: Describes each worker of a built-in model whose device holds up the run.
        evicted: Why each absent worker was removed from the run, by name.
        eviction_causes: The cause of each entry of `evicted`.
        disabled: The names of the workers that an operator has disabled, present or not.
        deferred: The names of a script's workers that wait to join at the start of the next epoch.
        main_gaps: The first and the last step of each range in which a script's code under ``is_main``
            may not have completed.
        not_bit_identical: Why the script's result is not bit-identical to that of other runs.
        warnings: The first of each kind of warning that the workers have logged about the script.
        turned_away: Why each of the script's workers that was turned away had to go, by name.
    """

    run: str
    attempt: int
    phase: str
    status: str
    error: str | None
    cause: str | None
    exit_code: int
    consistency: str
    epochs: int
    total_epochs: int
    pretraining: str | None
    step: int
    final_step: int | None
    steps: int
    examples: int
    total_examples: int
    examples_per_epoch: int
    repeated_examples: int
    learning_rate: float
    elapsed: float
    seconds: float
    longest_pause: float
    time_breakdown: TimeBreakdownDocument
    speed: SpeedDocument | None
    samples_per_second: float
    loss: float | None
    metrics: Metrics
    test_metrics: Metrics
    staleness: StalenessDocument
    pushes: dict[str, int]
    validation: Validations
    stopped_because: str | None
    waits_for: str | None
    curves: dict[str, CurveDocument]
    events: list[JournalEvent]
    batch_size: int
    microbatches: int
    local_steps: int | None
    drift: float | None
    rate_factor: float | None
    checkpoint: CheckpointDocument
    crash_risk: str | None
    workers: dict[str, WorkerDocument]
    earlier_examples: dict[str, int]
    spares: dict[str, SpareDocument]
    stragglers: dict[str, str]
    stalls: list[str]
    evicted: dict[str, str]
    eviction_causes: dict[str, EvictionCause]
    disabled: list[str]
    deferred: list[str]
    main_gaps: list[list[int]]
    not_bit_identical: list[str]
    warnings: list[str]
    turned_away: dict[str, str]


def workers_in_use(run: RunDocument) -> list[str]:
    """Return the names of a run's active workers that are not spares."""
    return [name for name in run["workers"] if name not in run["spares"]]


def checkpoint_age(run: RunDocument) -> float:
    """Return the seconds since a run's last checkpoint, or else since its attempt started."""
    saved = [e["elapsed"] for e in run["events"] if e["kind"] == "checkpoint" and not e["error"]]
    return run["elapsed"] - max(saved, default=0.0)


def epoch_ends(run: RunDocument) -> list[EpochEnd]:
    """Return the most recent epochs of a run's current attempt, oldest first."""
    return [event for event in run["events"] if event["kind"] == "epoch"]

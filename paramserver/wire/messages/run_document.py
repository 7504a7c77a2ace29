"""The document of a run for people: progress lines, status pages and results are made of it.

`paramserver.scheduler.report.describe` makes it. Times are in seconds.
"""

from __future__ import annotations

from typing_extensions import TypedDict

Metrics = dict[str, float]
"""Means over examples by metric name: "loss" first, then the others in alphabetical order."""


class Validation(TypedDict):
    """What a validation found, after so many epochs and steps."""

    epoch: int
    steps: int
    metrics: Metrics


class JudgedValidation(Validation):
    """A validation, and whether it was the best until then."""

    best: bool


class Validations(TypedDict):
    """The last validation and the best, None before the first."""

    last: Validation | None
    best: Validation | None


class EpochDocument(TypedDict):
    """An epoch that is done; ``learning_rate`` is that of the next update."""

    epoch: int
    steps: int
    examples: int
    metrics: Metrics
    learning_rate: float
    seconds: float
    pretraining: str | None


class StalenessDocument(TypedDict):
    """Staleness in steps, with the count of each value; ``versions_mean`` is in updates."""

    mean: float
    max: int
    versions_mean: float
    steps: dict[str, int]


class CurveDocument(TypedDict):
    """The points of a curve, in columns."""

    examples: list[int]
    metrics: dict[str, list[float | None]]
    learning_rate: list[float]


class EventDocument(TypedDict):
    """An event, ``at`` seconds after the attempt began."""

    at: float
    text: str


class CheckpointDocument(TypedDict):
    """A run's checkpoints; see `paramserver.scheduler.state.Checkpoints`."""

    asked: int
    number: int
    folder: str | None
    error: str | None


class WorkerDocument(TypedDict):
    """An active worker."""

    incarnation: int
    device: str
    kind: str
    step: int
    examples: int
    samples_per_second: float
    seconds_since_contact: float


class RunDocument(TypedDict):
    """A run's state. ``late``, ``dropped`` and ``back`` have the reasons by the worker's name."""

    run: str
    attempt: int
    phase: str
    status: str
    error: str | None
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
    repeated_examples: int
    learning_rate: float
    epoch_ends: list[EpochDocument]
    seconds: float
    longest_pause: float
    samples_per_second: float
    loss: float | None
    metrics: Metrics
    test_metrics: Metrics
    staleness: StalenessDocument
    pushes: dict[str, int]
    validation: Validations
    validations: list[JudgedValidation]
    stopped_because: str | None
    waits_for: str | None
    curves: dict[str, CurveDocument]
    events: list[EventDocument]
    batch_size: int
    checkpoint: CheckpointDocument
    workers: dict[str, WorkerDocument]
    late: dict[str, str]
    dropped: dict[str, str]
    left: list[str]
    back: dict[str, str]

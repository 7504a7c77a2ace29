"""The progress of a table run as checkpoints store it; see `paramserver.scheduler.machine.saved`.

In BSP it is the state between two steps. In SSP and ASP it can be saved at any time: examples that are
assigned but not yet reported count as unfinished and are assigned again after the restore.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Self

from pydantic import Field, model_validator

from paramserver.base import Consistency, Count, Histogram, Span
from paramserver.config import RateValue, TableRunSpec
from paramserver.errors import BadCheckpoint
from paramserver.scheduler.dispatch.ranges import Epoch, EpochQueue
from paramserver.scheduler.machine.progress import Examples, SavedProgress
from paramserver.scheduler.machine.saved import SavedSums
from paramserver.scheduler.run_document import FileScore
from paramserver.scheduler.state.early_stopping import ValidationHistory
from paramserver.scheduler.state.follow import MAX_SCORES, FollowState
from paramserver.scheduler.state.records import BoundedValidation
from paramserver.scheduler.state.statistics import PushTotals


@dataclass(frozen=True)
class SavedHistogram:
    """The stored form of `Histogram`."""

    counts: dict[Count, Count]
    sum: Count
    total: Count
    max: Count

    @classmethod
    def of(cls, histogram: Histogram) -> Self:
        """Return the stored form of ``histogram``."""
        return cls(histogram.counts, histogram.sum, histogram.total, histogram.max)

    def restore(self) -> Histogram:
        """Return a histogram that the scheduler can add to."""
        return Histogram(counts=dict(self.counts), sum=self.sum, total=self.total, max=self.max)


@dataclass(frozen=True)
class _SavedEpoch:
    assigned: Count
    sums: SavedSums


@dataclass(frozen=True)
class _SavedSpan:
    start: int
    stop: int


@dataclass(frozen=True)
class SavedQueue:
    """The stored form of `EpochQueue`."""

    next_epoch: Count
    epochs: dict[Count, _SavedEpoch]
    requeued: list[tuple[Count, _SavedSpan]]

    @classmethod
    def of(cls, queue: EpochQueue) -> Self:
        """Return the stored form of ``queue``."""
        epochs = {
            number: _SavedEpoch(epoch.assigned, SavedSums.of(epoch.sums))
            for number, epoch in queue.epochs.items()
        }
        requeued = [(number, _SavedSpan(span.start, span.stop)) for number, span in queue.requeued]
        return cls(queue.next_epoch, epochs, requeued)

    def restore(self) -> EpochQueue:
        """Return a queue from which the scheduler can assign examples."""
        epochs = {
            number: Epoch(epoch.assigned, epoch.sums.restore())
            for number, epoch in self.epochs.items()
        }
        requeued = deque((number, Span(span.start, span.stop)) for number, span in self.requeued)
        return EpochQueue(self.next_epoch, epochs, requeued)


@dataclass(frozen=True)
class SavedValidations:
    """The stored form of `ValidationHistory`."""

    best: BoundedValidation | None
    last: BoundedValidation | None
    since_best: Count

    @classmethod
    def of(cls, history: ValidationHistory) -> Self:
        """Return the stored form of ``history``."""
        return cls(history.best, history.last, history.since_best)

    def restore(self) -> ValidationHistory:
        """Return the history on which early stopping continues."""
        return ValidationHistory(best=self.best, last=self.last, since_best=self.since_best)


@dataclass(frozen=True, kw_only=True)
class SavedFollow:
    """The stored form of `FollowState`."""

    files: Count
    examples: Count
    version: Count | None
    scores: Annotated[list[FileScore], Field(max_length=MAX_SCORES)]
    quarantined: Count
    last_quarantined: str | None
    error: str | None
    warnings: dict[str, str]
    skipped_rows: Count

    @classmethod
    def of(cls, state: FollowState) -> Self:
        """Return the stored form of ``state``."""
        return cls(
            files=state.files,
            examples=state.examples,
            version=state.version,
            scores=state.scores,
            quarantined=state.quarantined,
            last_quarantined=state.last_quarantined,
            error=state.error,
            warnings=state.warnings,
            skipped_rows=state.skipped_rows,
        )

    def restore(self) -> FollowState:
        """Return the state in which a follow run waits for its next file."""
        return FollowState(
            files=self.files,
            examples=self.examples,
            version=self.version,
            scores=list(self.scores),
            quarantined=self.quarantined,
            last_quarantined=self.last_quarantined,
            error=self.error,
            warnings=dict(self.warnings),
            skipped_rows=self.skipped_rows,
        )


@dataclass(kw_only=True)
class SavedPushTotals:
    """The stored form of `PushTotals`."""

    repeated_examples: Count
    staleness: SavedHistogram
    versions: tuple[Count, Count]
    pushes: Annotated[list[Count], Field(min_length=3, max_length=3)]

    @staticmethod
    def of_pushes(totals: PushTotals) -> SavedPushTotals:
        """Return the stored form of ``totals``."""
        return SavedPushTotals(
            repeated_examples=totals.repeated_examples,
            staleness=SavedHistogram.of(totals.staleness),
            versions=totals.versions,
            pushes=totals.pushes,
        )

    def restore_pushes(self) -> PushTotals:
        """Return the statistics from which a resumed run counts on."""
        return PushTotals(
            repeated_examples=self.repeated_examples,
            staleness=self.staleness.restore(),
            versions=self.versions,
            pushes=self.pushes,
        )


@dataclass(kw_only=True)
class SavedTableProgress(SavedProgress, SavedPushTotals):
    """The `SavedProgress` of a table run.

    The fields are checked against each other. A checksum detects corruption but not tampering, and
    an inconsistent state would leave the run waiting for examples that are never assigned.

    Attributes:
        consistency: Consistency model of the run.
        examples_per_epoch: Size of the training set.
        total_epochs: Number of epochs that the run was configured for.
        batch_size: Current minibatch size.
        learning_rate: The rate that an operator has set, or None.
        step: Next step (BSP).
        epoch: Epoch of the next step (BSP).
        position: Examples of that epoch that are done (BSP).
        epoch_sums: Metrics of those examples (BSP).
        queue: Examples that remain to be trained (SSP, ASP).
        early_stopping: Best and latest validation.
        solver_ended: Whether the solver has converged or used up its passes.
        follow: The state of a follow run after its first fit.
    """

    consistency: Consistency
    examples_per_epoch: Examples
    total_epochs: Count
    batch_size: Examples
    learning_rate: RateValue | None
    step: Count
    epoch: Count
    position: Count
    epoch_sums: SavedSums
    queue: SavedQueue
    early_stopping: SavedValidations
    solver_ended: bool
    follow: SavedFollow | None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.position >= self.examples_per_epoch:
            raise ValueError(f"position {self.position} is past the end of the epoch")
        if self.consistency != "bsp":
            self.queue.restore().check(self.examples_per_epoch, self.epochs_done)
        return self

    @property
    def updates(self) -> int:
        """Number of weight updates so far: steps in BSP, pushes in SSP and ASP."""
        return self.step if self.consistency == "bsp" else self.steps

    @classmethod
    def from_dict(cls, state: Mapping[str, object], spec: TableRunSpec) -> Self:
        """Validate untrusted output of `to_dict` for resuming the run `spec`.

        Raises:
            BadCheckpoint: The state is corrupt, or belongs to a different run.
        """
        saved = cls.parse(state, spec)
        consistency = spec.table.consistency
        if (saved.consistency, saved.examples_per_epoch) != (consistency, spec.examples):
            raise BadCheckpoint(
                f"the checkpoint is from a run in {saved.consistency} with "
                f"{saved.examples_per_epoch} examples, but this run is in {consistency} with "
                f"{spec.examples}: resume with the same recipe and data"
            )
        return saved

"""The progress of a table run as checkpoints store it; see `paramserver.scheduler.machine.saved`.

In BSP it is the state between two steps. In SSP and ASP it can be saved at any time: examples that are
assigned but not yet reported count as unfinished and are assigned again after the restore.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Self

from pydantic import Field, model_validator

from paramserver.base import Consistency, Count
from paramserver.config import MAX_SAFE_INTEGER, RateValue, TableRunSpec
from paramserver.errors import BadCheckpoint
from paramserver.scheduler.dispatch.ranges import EpochQueue
from paramserver.scheduler.machine.progress import Examples, SavedProgress
from paramserver.scheduler.machine.saved import SavedSums, convert
from paramserver.scheduler.state.records import BoundedValidation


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


@dataclass(frozen=True)
class SavedValidations:
    """The stored form of `ValidationHistory`."""

    best: BoundedValidation | None
    last: BoundedValidation | None
    since_best: Count


@dataclass(kw_only=True)
class SavedPushTotals:
    """The stored form of `PushTotals`."""

    repeated_examples: Count
    max_lead: Count
    versions: tuple[Count, Count]
    pushes: Annotated[list[Count], Field(min_length=3, max_length=3)]
    schedule_offset: Annotated[int, Field(ge=-MAX_SAFE_INTEGER, le=MAX_SAFE_INTEGER)] = 0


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

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.position >= self.examples_per_epoch:
            raise ValueError(f"position {self.position} is past the end of the epoch")
        if self.consistency != "bsp":
            convert(self.queue, EpochQueue).check(self.examples_per_epoch, self.epochs_done)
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

"""The durable part of a run's state, which a checkpoint stores.

It depends on no worker or shard, so it restores onto any cluster. In BSP it is the state between two
steps. In SSP and ASP it can be saved at any time: examples that are assigned but not yet reported
count as unfinished and are assigned again after the restore.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import ConfigDict, Field, model_validator, with_config

from paramserver.base import Consistency, Count
from paramserver.config import MAX_EXAMPLES, RateValue, RunSpec
from paramserver.errors import BadCheckpoint, InvalidDocument
from paramserver.scheduler.machine.saved import (
    SavedFollow,
    SavedQueue,
    SavedSums,
    SavedTotals,
    SavedValidations,
)
from paramserver.scheduler.state.serialization import dumps, loads

Examples = Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]


@with_config(ConfigDict(extra="forbid", allow_inf_nan=False))
@dataclass(kw_only=True)
class SavedProgress(SavedTotals):
    """Everything that a later attempt of a run needs in order to resume it.

    The fields are checked against each other. A checksum detects corruption but not tampering, and
    an inconsistent state would leave the run waiting for examples that are never assigned.

    Attributes:
        consistency: Consistency model of the run.
        examples_per_epoch: Size of the training set.
        total_epochs: Number of epochs that the run was configured for.
        batch_size: Current minibatch size.
        learning_rate: The rate that an operator has set, or None.
        disabled: Names of the workers that an operator has disabled.
        microbatches: Current number of microbatches per step (BSP).
        step: Next step (BSP).
        epoch: Epoch of the next step (BSP).
        position: Examples of that epoch that are done (BSP).
        epoch_sums: Metrics of those examples (BSP).
        queue: Examples that remain to be trained (SSP, ASP).
        early_stopping: Best and latest validation.
        solver_ended: Whether the solver has converged or used up its passes.
        seconds: Training time so far.
        kinds: Kinds of device that have worked on the run.
        follow: The state of a follow run after its first fit.
    """

    consistency: Consistency
    examples_per_epoch: Examples
    total_epochs: Count
    batch_size: Examples
    learning_rate: RateValue | None
    disabled: list[str]
    microbatches: Examples
    step: Count
    epoch: Count
    position: Count
    epoch_sums: SavedSums
    queue: SavedQueue
    early_stopping: SavedValidations
    solver_ended: bool
    seconds: Annotated[float, Field(ge=0)]
    kinds: list[str]
    follow: SavedFollow | None

    @model_validator(mode="after")
    def _check(self) -> SavedProgress:
        if self.position >= self.examples_per_epoch:
            raise ValueError(f"position {self.position} is past the end of the epoch")
        if self.consistency != "bsp":
            self.queue.restore().check(self.examples_per_epoch, self.epochs_done)
        return self

    @property
    def updates(self) -> int:
        """Number of weight updates so far: steps in BSP, pushes in SSP and ASP."""
        return self.step if self.consistency == "bsp" else self.steps

    def to_dict(self) -> dict[str, Any]:
        """Return a deep copy as JSON-compatible values."""
        state: dict[str, Any] = json.loads(dumps(self, finite_metrics=True))
        return state

    @classmethod
    def from_dict(cls, state: Mapping[str, object], spec: RunSpec) -> SavedProgress:
        """Validate untrusted output of `to_dict` for resuming the run `spec`.

        Raises:
            BadCheckpoint: The state is corrupt, or belongs to a different run.
        """
        try:
            saved = loads(cls, json.dumps(state), spec)
        except (InvalidDocument, TypeError, RecursionError) as error:
            raise BadCheckpoint(f"the run's state in the checkpoint is corrupt: {error}") from error
        consistency, examples = spec.table.consistency, spec.examples
        if (saved.consistency, saved.examples_per_epoch) != (consistency, examples):
            raise BadCheckpoint(
                f"the checkpoint is from a run in {saved.consistency} with "
                f"{saved.examples_per_epoch} examples, but this run is in {consistency} with "
                f"{examples}: resume with the same {'script' if spec.runs_script else 'recipe'} and "
                "data"
            )
        return saved

"""The durable part of a run's state, which a checkpoint stores.

It depends on no worker or shard, so it restores onto any cluster.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Self

from pydantic import ConfigDict, Field, with_config

from paramserver.config import MAX_EXAMPLES, RunSpec
from paramserver.errors import BadCheckpoint, InvalidDocument
from paramserver.scheduler.machine.saved import SavedTotals, convert
from paramserver.scheduler.state.records import MetricSums
from paramserver.scheduler.state.serialization import dumps, loads

Examples = Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]


@with_config(ConfigDict(extra="forbid", allow_inf_nan=False))
@dataclass(kw_only=True)
class SavedProgress(SavedTotals):
    """What a later attempt needs in order to resume a run. Each kind of run adds fields of its own.

    Attributes:
        disabled: Names of the workers that an operator has disabled.
        microbatches: Current number of microbatches per step.
        seconds: Training time so far.
        kinds: Kinds of device that have worked on the run.
    """

    disabled: list[str]
    microbatches: Examples
    seconds: Annotated[float, Field(ge=0)]
    kinds: list[str]

    @property
    def updates(self) -> int:
        """Number of weight updates so far."""
        return self.steps

    @property
    def loss(self) -> float | None:
        """The mean training loss of the last finished epoch, if there is one."""
        return convert(self.last_epoch, MetricSums).mean_loss

    def to_dict(self) -> dict[str, Any]:
        """Return a deep copy as JSON-compatible values."""
        state: dict[str, Any] = json.loads(dumps(self, finite_metrics=True))
        return state

    @classmethod
    def parse(cls, state: Mapping[str, object], spec: RunSpec) -> Self:
        """Validate untrusted output of `to_dict`.

        Raises:
            BadCheckpoint: The state is corrupt.
        """
        try:
            return loads(cls, json.dumps(state), spec)
        except (InvalidDocument, TypeError, RecursionError) as error:
            raise BadCheckpoint(f"the run's state in the checkpoint is corrupt: {error}") from error

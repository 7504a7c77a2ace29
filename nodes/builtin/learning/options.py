"""Options of a training step on a device."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from paramserver.training import FULL_BATCH, MicrobatchInfo


class BatchPosition(NamedTuple):
    """Identifies a minibatch within a run.

    These fields determine the minibatch's random numbers and its pretraining stage.

    Attributes:
        seed: The run's seed.
        epoch: Index of the epoch.
        position: The index of the minibatch's first example in the epoch's shuffled order.
        microbatch: If the examples are one microbatch of a BSP step, this says which microbatch of
            which step they are.
    """

    seed: int
    epoch: int
    position: int
    microbatch: MicrobatchInfo = FULL_BATCH


DEFAULT_POSITION = BatchPosition(0, 0, 0)
"""The position to pass for a model that uses neither random numbers nor pretraining."""


@dataclass(frozen=True, slots=True)
class GradientClip:
    """The limits to which a minibatch's mean gradient is clipped. None disables a limit.

    Attributes:
        value: The maximum magnitude of each element. This limit is applied first.
        norm: The maximum L2 norm of the whole gradient.
    """

    value: float | None = None
    norm: float | None = None

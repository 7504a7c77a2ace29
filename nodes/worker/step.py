"""The settings of a training step, and its result."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from paramserver.training.task import FULL_BATCH, MicrobatchInfo
from paramserver_kernels.optimizer import OptimizerSpec


class Place(NamedTuple):
    """Where a minibatch lies in a run: its seed, the epoch, and the first example's position there.

    ``share`` says which microbatch of its step it is.
    """

    seed: int
    epoch: int
    position: int
    share: MicrobatchInfo = FULL_BATCH


NOWHERE = Place(0, 0, 0)
"""The place of a minibatch for which no random numbers are drawn."""


@dataclass(frozen=True, slots=True)
class Clip:
    """Bounds of a minibatch's mean gradient: of each element, and then of its L2 norm."""

    value: float | None = None
    norm: float | None = None


@dataclass(frozen=True, slots=True)
class Local:
    """How to train on the device between two exchanges: ``local_steps`` steps of ``optimizer`` at most.

    The result is the new weights (``average``), the sum of the steps' mean gradients (``accrues``), or
    else the pulled weights minus the new ones, times the number of examples if ``weighted``.
    """

    optimizer: OptimizerSpec
    local_steps: int
    average: bool = False
    weighted: bool = False
    accrues: bool = False

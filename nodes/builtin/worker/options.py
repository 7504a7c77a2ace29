"""Options of a training step on a device."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from paramserver.config.spec.run import Mode
from paramserver.training.task import FULL_BATCH, MicrobatchInfo
from paramserver_kernels.optimizer import OptimizerSpec


class BatchPosition(NamedTuple):
    """The position of a minibatch in a run, which keys its random numbers and pretraining stage.

    Attributes:
        seed: The run's seed.
        epoch: Index of the epoch.
        position: Position of the first example in the epoch's order.
        microbatch: Its position within a BSP step.
    """

    seed: int
    epoch: int
    position: int
    microbatch: MicrobatchInfo = FULL_BATCH


DEFAULT_POSITION = BatchPosition(0, 0, 0)
"""A position for deterministic models, which ignore it."""


@dataclass(frozen=True, slots=True)
class GradientClip:
    """Limits on a minibatch's mean gradient: ``value`` per element, then ``norm`` on its L2 norm."""

    value: float | None = None
    norm: float | None = None


@dataclass(frozen=True, slots=True)
class LocalTraining:
    """How a worker trains between pushes.

    Attributes:
        optimizer: The optimizer of the local steps.
        local_steps: Maximum number of steps per call.
        mode: Selects the result; see `paramserver.training.task.LocalCompute.train_locally`.
        weighted: Multiply the result of the mode "delta" by the number of examples.
    """

    optimizer: OptimizerSpec
    local_steps: int
    mode: Mode = "delta"
    weighted: bool = False

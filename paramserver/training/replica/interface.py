"""The values that a replica exchanges with its script, and the store of the script's state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from paramserver.base import Floats
from paramserver.scheduler.messages import Outcome


class Total(NamedTuple):
    """The result of a collective, which is the same in every worker.

    Attributes:
        arrays: The sum of each array over all parts, float32 [size], added in the order of the
            reduction tree. An entry may be None if no part had it. The caller must not modify
            the arrays, and may read them only until it begins the next collective. In a worker that is
            alone, they are the arrays that it has sent.
        parts: The bytes of each part, in order.
        workers: The note of each worker that took part, by name, with the oldest worker first.
    """

    arrays: Sequence[Floats | None]
    parts: Sequence[bytes]
    workers: Mapping[str, bytes]


class StepSummary(NamedTuple):
    """What the run's progress output, status page and trackers learn about one step.

    Attributes:
        step: The number of steps before this one, over all loops of the script.
        examples: The examples of the whole step.
        metrics: The step's mean of each metric. One of them is "loss".
        learning_rate: The rate of the first parameter group, if the framework exposes it.
        local: In DiLoCo, the examples that this worker has computed outside of collectives, and the
            seconds that they took.
    """

    step: int
    examples: int
    metrics: Mapping[str, float]
    learning_rate: float | None = None
    local: tuple[int, float] = (0, 0.0)


class SavedState(NamedTuple):
    """A file with the script's state, which the plan's source has written at a boundary.

    Attributes:
        file: The file. The store owns it from now on.
        step: The number of steps that the script has taken. The driver gets the scheduler's part of a
            checkpoint with ``TakeSnapshot(run, 0, committed=step)``.
        generation: If set, the workers that the plan of this generation admits will fetch the state.
        checkpoint: True if the driver must commit the state as the run's next checkpoint.
        outcome: If set, this state is the worker's last, and also a checkpoint.
    """

    file: Path
    step: int
    generation: int | None
    checkpoint: bool
    outcome: Outcome | None = None


class StateStore(Protocol):
    """Carries a script's state between the workers and the driver of one attempt of a run."""

    async def publish(self, state: SavedState) -> None:
        """Return once joining workers can fetch ``state`` and, if it is a checkpoint, it is committed.

        A replica publishes one state at a time, in the background.

        Raises:
            ParamserverError: The state could not be delivered. The replica then tries again at a later
                boundary.
        """

    async def fetch(self, generation: int | None) -> Path | None:
        """Return a local file with the state that has been published for ``generation``.

        With None, return the checkpoint from which the attempt starts, or None if it starts at the
        script's top. The other workers wait for this one, so only the newest generation is ever needed.

        Raises:
            ParamserverError: The state is not available. The worker then joins again.
        """

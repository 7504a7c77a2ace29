"""The values that a member exchanges with its script, and the store of the script's state."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

from paramserver.scheduler.messages import Outcome
from paramserver.shard import Elements


class Total(NamedTuple):
    """The result of a collective, which is the same in every worker.

    Attributes:
        arrays: The sum of each array over all parts, added in float32 in the order of the reduction
            tree. That of a 16-bit array is then scaled and rounded; see `MemberCollective.weigh`. An
            entry may be None if no part had it. A worker that is alone gets the arrays that it has
            sent.
        parts: The bytes of each part, in order.
        workers: The note of each worker that took part, by name, with the oldest worker first.
        is_borrowed: If True, the caller must not modify the arrays, and may read them only until it
            begins the next collective that has arrays. Otherwise it owns them.
        seconds: For `Group.start_sum`, the time from this worker's contribution until the total.
    """

    arrays: Sequence[Elements | None]
    parts: Sequence[bytes]
    workers: Mapping[str, bytes]
    is_borrowed: bool = True
    seconds: float = 0.0


Contribute = Callable[[], tuple[Elements | None, bytes]]
"""Returns a worker's array for `Group.start_sum`, or None for zeros, and its note."""


class StepSummary(NamedTuple):
    """What the run's progress output, status page and trackers learn about one step.

    Attributes:
        step: The number of steps before this one, over all loops of the script.
        examples: The examples of the whole step.
        metrics: The step's mean of each metric. One of them is "loss".
        learning_rate: The rate of the first parameter group, if the framework exposes it.
        local: With local steps, the examples that this worker has computed outside of collectives,
            and the seconds that they took.
        weights: The weight of a metric in the mean of its epoch. The default is ``examples``.
        max_microbatches: The most parts into which the step could be divided; 0 for one per example.
    """

    step: int
    examples: int
    metrics: Mapping[str, float]
    learning_rate: float | None = None
    local: tuple[int, float] = (0, 0.0)
    weights: Mapping[str, float] = {}
    max_microbatches: int = 0


class SavedState(NamedTuple):
    """A file with the script's state, which the plan's source has written at a boundary.

    Attributes:
        file: The file. The store owns it from now on.
        step: The number of steps that the script has taken. The driver gets the scheduler's part of a
            checkpoint with ``TakeSnapshot(run, 0, committed=step)``.
        checkpoint: True if the driver must commit the state as the run's next checkpoint.
        outcome: If set, this state is the worker's last, and also a checkpoint.
        stall: The seconds for which training has paused to save it.
    """

    file: Path
    step: int
    checkpoint: bool
    outcome: Outcome | None = None
    stall: float = 0.0


class StateKey(NamedTuple):
    """Names a state that one worker offers to others, within an attempt.

    Attributes:
        purpose: What the others need it for.
        number: For an admission, the generation of the plan that admits them. Previews count up.
    """

    purpose: Literal["admission", "preview"]
    number: int

    def __str__(self) -> str:
        return f"{self.purpose} {self.number}"


class StateStore(Protocol):
    """Carries a script's state between the workers and the driver of one attempt of a run."""

    async def serve(self) -> None:
        """Serve this worker's states to others until cancelled, and then delete them.

        The other methods may be called only meanwhile.
        """

    async def offer(self, key: StateKey, state: SavedState) -> None:
        """Return once other workers can fetch ``state`` by its ``key``, which transfers nothing yet.

        If the state is also a checkpoint, the caller must pass it to `commit` afterward.

        Raises:
            ParamserverError: The driver is unreachable, or a disk is full.
        """

    def release(self, key: StateKey) -> None:
        """Stop serving the state that was offered or fetched with ``key``, if any, and delete it."""

    async def commit(self, state: SavedState) -> None:
        """Return once the driver has committed ``state`` as a checkpoint.

        A member commits one state at a time, in the background. The upload gives way to newcomers.

        Raises:
            ParamserverError: The state could not be delivered. The member then tries again at a later
                boundary.
        """

    async def fetch(self, key: StateKey | None, on_progress: Callable[[], None]) -> Path | None:
        """Return a local file with an offered state, and pass that state on to others until `release`.

        Args:
            key: The state's key, or None for the checkpoint from which the attempt starts.
            on_progress: Called whenever the transfer has advanced.

        Returns:
            The file, which the caller must delete, or None if the attempt starts at the script's top.

        Raises:
            ParamserverError: The state is not available. The worker then joins again.
        """

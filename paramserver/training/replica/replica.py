"""A worker that executes a script together with the other workers of its run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from paramserver.config import RunSpec
from paramserver.errors import ParamserverError
from paramserver.training.replica.collective import Collective
from paramserver.training.replica.interface import StepSummary


class Replica:
    """One incarnation of a script's worker, in one attempt of its run.

    `ReplicaRole.join` creates it. Call all methods on the peer's event loop, except that any thread may
    read the properties and call `share`. Once the replica has ended, each coroutine raises the reason:

    - `RunEnded`: the run is over, or this worker has left it. The process exits.
    - `TryAgain`: the worker was evicted, or the attempt has ended. The process starts the script again.
    - Any other `ParamserverError`: the worker cannot continue.

    Attributes:
        spec: The run.
        start: The state to continue from, or None to start at the script's top. The script must go to
            the boundary at which the state was saved, and continue as if `boundary` had returned there.
    """

    spec: RunSpec
    start: Path | None

    @property
    def is_main(self) -> bool:
        """True in one worker. The value changes only while the script awaits a coroutine."""
        raise NotImplementedError

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step. It is the same in all workers between two boundaries."""
        raise NotImplementedError

    def share(self, parts: int) -> Sequence[int]:
        """Return the parts that this worker would compute in a collective, for prefetching."""
        raise NotImplementedError

    async def boundary(self, *, checkpoint: bool = False) -> bool:
        """Pass a place at which the script's state is complete. ``checkpoint`` asks for one now.

        Returns:
            True if the caller must now write the state to a new file, and pass that to `saved`.
        """
        raise NotImplementedError

    async def end(self) -> None:
        """Wait until all workers have reached the script's end, and this one must save its state.

        The caller then calls `saved`, which raises. In all other workers, this method raises.
        """
        raise NotImplementedError

    async def saved(self, file: Path) -> None:
        """Publish the state that `boundary` or `end` has asked for.

        The upload continues in the background, unless the worker is about to end.
        """
        raise NotImplementedError

    def begin(self, label: str, parts: int, sizes: Sequence[int], note: bytes = b"") -> Collective:
        """Begin the next collective.

        Args:
            label: Says what the script is doing, such as "step 7 at train.py:31". It must be equal in
                all workers, as must ``parts`` and ``sizes``.
            parts: The number of parts; at least 1.
            sizes: The number of elements of each array, in about the order in which they are sent.
            note: This worker's entry in `Total.workers`.
        """
        raise NotImplementedError

    def report_step(self, summary: StepSummary) -> None:
        """Report a step that has ended. All workers make the same reports."""
        raise NotImplementedError

    def report_epoch(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """Report that ``epoch`` (from 1, over all loops) has ended."""
        raise NotImplementedError

    def report_metrics(self, metrics: Mapping[str, float]) -> None:
        """Report metrics that were logged outside a step, such as those of a validation."""
        raise NotImplementedError

    def report_length(self, steps: int | None, epochs: int | None) -> None:
        """Report the numbers of steps and epochs at which the current loops will end, if known."""
        raise NotImplementedError

    def leave(self) -> None:
        """Leave the run at the next boundary. The last replica saves a checkpoint first."""
        raise NotImplementedError

    async def fail(self, reason: str) -> None:
        """Tell the scheduler that the script has failed in this worker, which ends the replica."""
        raise NotImplementedError

    async def ended(self) -> ParamserverError:
        """Wait until the replica has ended, even if its script is busy, and return the reason."""
        raise NotImplementedError

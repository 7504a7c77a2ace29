"""The worker role of a peer that executes a script."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.config import SCRIPT_TASK, RunSpec, WorkerScope
from paramserver.training.context import PeerContext
from paramserver.training.replica.interface import StateStore
from paramserver.training.replica.replica import Replica


class ReplicaRole:
    """Lets a script join the run named ``run``; implements `paramserver.training.context.Role`.

    Attributes:
        device: The display name of the script's device. Set it before `join`.
    """

    name = "worker"

    def __init__(self, run: str) -> None:
        self.scope = WorkerScope(SCRIPT_TASK, run)
        self.device = ""

    async def prepare(self) -> None:
        """Do nothing, because the script opens its own device."""

    async def run(self, peer: PeerContext) -> None:
        """Run until cancelled. Until `join` is called, tell the scheduler that a worker is starting."""
        raise NotImplementedError

    async def join(self, store: Callable[[RunSpec], StateStore]) -> Replica:
        """Wait for the run, join it, and fetch the state to start from. Call this once.

        Until it has a state, the worker follows the run from attempt to attempt, and joins again if it
        is evicted. ``store`` returns the store of an attempt.

        Raises:
            RunEnded: The run has ended, or `leave` was called.
        """
        raise NotImplementedError

    async def leave(self, seconds: float) -> None:
        """Make the replica leave at its next boundary, and wait for that for at most ``seconds``."""
        raise NotImplementedError

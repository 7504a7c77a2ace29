"""What a solver minimizes in a run: workers compute it, each time in one step."""

from __future__ import annotations

import asyncio
import math
from typing import TypeVar

from paramserver.client.retry import SCHEDULER_UNAVAILABLE, retry_until
from paramserver.client.vectors import GRADIENT, WEIGHTS, TableVectors
from paramserver.peer.peer import Peer
from paramserver.spec.run import OVERFLOW_LOSS, RunSpec
from paramserver.wire.messages.scheduler import AwaitStep, SolverStepDone
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")

PENALISED = "penalized"
"""The vector that is 1 where the penalty counts, and 0 elsewhere."""
PATIENCE = 2
"""The solver waits this many times ``recovery_timeout`` for an answer: the run ends before, and says why."""


class Stopped(Exception):
    """The run stops: the solver can have no further pass.

    If it is ``over`` already, the last pass has no end, and the weights cannot change any more.
    """

    def __init__(self, *, over: bool = False) -> None:
        super().__init__()
        self.over = over


class RunObjective:
    """The loss over a run's examples, and ``l2`` / 2 times the squared norm of its weights.

    Biases are free of the penalty. The sums are computed by workers, in microbatches of a step; ``step`` is
    the run's present one. The last sum was over so many ``examples``.
    """

    def __init__(
        self, spec: RunSpec, peer: Peer, vectors: TableVectors, l2: float, step: int
    ) -> None:
        self._spec = spec
        self._peer = peer
        self._vectors = vectors
        self._l2 = l2
        self._step = step
        self.examples = 0
        self._first: float | None = None
        self._moves = False
        self._stopped: Stopped | None = None

    def __repr__(self) -> str:
        return f"<RunObjective of {self._spec.name} at step {self._step}>"

    def move_on(self) -> None:
        """Go on to the next minibatch with the next point."""
        self._moves = True

    async def begin(self, *, used: bool) -> None:
        """Wait for the pass that a run begins with; it is that of the first point if it is ``used``.

        Raises:
            Stopped: there will be no other.
        """
        first = await self._loss()
        self._first = first if used else None

    async def evaluate(self, point: str, gradient: str) -> float:
        """Return the objective at a vector, and make its gradient.

        Raises:
            Stopped: it is not known, because the run stops.
        """
        if self._stopped is not None:
            raise self._stopped
        if self._first is None:
            await self.begin_step(point)
            loss = await self._loss()
        else:
            loss, self._first = self._first, None
        if not self._l2:
            await self._vectors.compute({gradient: {GRADIENT: 1.0}})
            return loss
        shrunk = f"{gradient} penalty"
        made = {
            shrunk: {f"{point}*{PENALISED}": 1.0},
            gradient: {GRADIENT: 1.0, shrunk: self._l2},
        }
        [square] = await self._vectors.compute(made, [(point, shrunk)], [shrunk])
        return loss + self._l2 / 2 * square

    async def mean_loss(self, point: str, objective: float) -> float:
        """Return the mean loss of an example at a vector whose objective is known."""
        shrunk = f"{point} penalty"
        made = {shrunk: {f"{point}*{PENALISED}": 1.0}}
        [square] = await self._vectors.compute(made, [(point, shrunk)], [shrunk])
        return (objective - self._l2 / 2 * square) / self.examples

    async def _loss(self) -> float:
        """Return the sum of the losses over all examples, once the workers have it."""
        while (found := await self._ask(AwaitStep(self._spec.name, self._step))).examples is None:
            pass
        self._step += 1
        if found.stopping:
            self._stopped = Stopped(over=not found.examples)
            raise self._stopped
        self.examples = found.examples
        return found.loss if found.loss < OVERFLOW_LOSS else math.inf

    async def begin_step(self, point: str, *, over: bool = False) -> None:
        """Make a vector the weights of the next step, and have the run go on, or end."""
        await self._vectors.compute({WEIGHTS: {point: 1.0}})
        moves, self._moves = self._moves, False
        await self._ask(SolverStepDone(self._spec.name, self._step, moves, over))

    async def _ask(self, message: RequestMessage[A]) -> A:
        """Ask the run's scheduler, or the one after it.

        Raises:
            ParamserverError: there was no answer for longer than a run may be out of reach.
        """

        async def ask(left: float) -> A:
            address = self._peer.runs.address(self._spec.name)
            timeout = min(left, self._spec.timeout)
            return await self._peer.pool.request(address, message, timeout=timeout)

        until = asyncio.get_running_loop().time() + PATIENCE * self._spec.recovery_timeout
        return await retry_until(self._peer.maps, until, ask, SCHEDULER_UNAVAILABLE)

"""The objective function of a solver. Each evaluation is one BSP step of the workers."""

from __future__ import annotations

import asyncio
import math

from paramserver.client import GRADIENT, SCHEDULER_UNAVAILABLE, WEIGHTS, TableVectors, retry_until
from paramserver.config import OVERFLOW_LOSS, TableRunSpec
from paramserver.rpc import RequestMessage
from paramserver.scheduler.messages import AwaitStep, SolverStepDone
from paramserver.training import PeerContext

L2_MASK = "penalized"
"""Name of the shard vector that is 1 for weights with an L2 penalty, and 0 elsewhere."""
TIMEOUT_FACTOR = 2
"""The timeout of the solver's requests, as a multiple of the run's ``recovery_timeout``.

It is longer than that timeout, so that a run that cannot recover fails with its own error before a
request of the solver times out.
"""


class Stopped(Exception):
    """The run is stopping, so the objective cannot be evaluated again.

    Attributes:
        over: True if the run has already ended. The last evaluation is then incomplete, and the table
            is read-only.
    """

    def __init__(self, *, over: bool = False) -> None:
        super().__init__()
        self.over = over


class RunObjective:
    """The objective that a run's solver minimizes, evaluated by the run's workers.

    It is the loss summed over a minibatch, plus ``l2`` / 2 times the squared norm of the weights other
    than biases.

    Args:
        spec: The run.
        peer: The driver's peer.
        vectors: Named vectors on the run's shards.
        l2: Strength of the L2 penalty.
        step: The run's current step.

    Attributes:
        examples: Number of examples in the latest evaluation.
    """

    def __init__(
        self, spec: TableRunSpec, peer: PeerContext, vectors: TableVectors, l2: float, step: int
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

    def next_minibatch(self) -> None:
        """Make the next evaluation, and those after it, use the next minibatch."""
        self._moves = True

    async def begin(self, *, used: bool) -> None:
        """Wait for the step that the workers compute on their own when a run starts or resumes.

        If ``used`` is True, the first call of `evaluate` returns this step's loss instead of starting
        another step. Otherwise the step's result is discarded.

        Raises:
            Stopped: The run is stopping.
        """
        first = await self._loss()
        self._first = first if used else None

    async def evaluate(self, point: str, gradient: str) -> float:
        """Return the objective at vector ``point``, and store its gradient as vector ``gradient``.

        Raises:
            Stopped: The run is stopping.
        """
        if self._stopped is not None:
            raise self._stopped
        if self._first is None:
            await self.begin_step(point)
            loss = await self._loss()
        else:
            loss = self._first
            self._first = None
        if not self._l2:
            await self._vectors.compute({gradient: {GRADIENT: 1.0}})
            return loss
        masked = f"{gradient} penalty"
        made = {
            masked: {f"{point}*{L2_MASK}": 1.0},
            gradient: {GRADIENT: 1.0, masked: self._l2},
        }
        [square] = await self._vectors.compute(made, [(point, masked)], [masked])
        return loss + self._l2 / 2 * square

    async def mean_loss(self, point: str, objective: float) -> float:
        """Return the mean loss per example at the vector ``point``.

        ``objective`` is the objective's value at that point, from which the L2 penalty is subtracted.
        """
        masked = f"{point} penalty"
        made = {masked: {f"{point}*{L2_MASK}": 1.0}}
        [square] = await self._vectors.compute(made, [(point, masked)], [masked])
        return (objective - self._l2 / 2 * square) / self.examples

    async def _loss(self) -> float:
        """Wait for the current step, and return its loss summed over the examples."""
        while (
            found := await self._request(AwaitStep(self._spec.name, self._step))
        ).examples is None:
            pass
        self._step += 1
        if found.stopping:
            self._stopped = Stopped(over=not found.examples)
            raise self._stopped
        self.examples = found.examples
        return found.loss if found.loss < OVERFLOW_LOSS else math.inf

    async def begin_step(self, point: str, *, over: bool = False) -> None:
        """Copy the vector ``point`` into the table's weights, and let the workers start the next step.

        If ``over`` is True, training ends with these weights instead.
        """
        await self._vectors.compute({WEIGHTS: {point: 1.0}})
        moves = self._moves
        self._moves = False
        await self._request(SolverStepDone(self._spec.name, self._step, moves, over))

    async def _request[A](self, message: RequestMessage[A]) -> A:
        """Send a request to the run's scheduler, retrying across failovers."""

        async def ask(left: float) -> A:
            address = self._peer.runs.address(self._spec.name)
            timeout = min(left, self._spec.timeout)
            return await self._peer.pool.request(address, message, timeout=timeout)

        until = asyncio.get_running_loop().time() + TIMEOUT_FACTOR * self._spec.recovery_timeout
        return await retry_until(self._peer.maps, until, ask, SCHEDULER_UNAVAILABLE)

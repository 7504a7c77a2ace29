"""The loop that trains a run with a solver. Each pass over a minibatch is one step of the run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any

import numpy as np

from nodes.builtin.models import Model
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.solvers.conjugate_gradient import ConjugateGradient
from nodes.builtin.solvers.distributed.objective import (
    L2_MASK,
    TIMEOUT_FACTOR,
    RunObjective,
    Stopped,
)
from nodes.builtin.solvers.distributed.state import FIRST_POINT, SolverState
from nodes.builtin.solvers.lbfgs import Lbfgs
from nodes.builtin.solvers.line_gradient_descent import LineGradientDescent
from nodes.builtin.solvers.method import Method
from nodes.builtin.solvers.solver import Solver
from nodes.builtin.solvers.stopping import StoppingCriteria, StopReason
from paramserver.base import Floats
from paramserver.checkpoint import Checkpoint
from paramserver.client import WEIGHTS, TableClient, TableVectors
from paramserver.config import TableRunSpec
from paramserver.training import PeerContext, SolverOutcome, run_router

UNPENALIZED_SUFFIX = "bias"
"""Tensors whose names end with this are excluded from the L2 penalty."""


def pass_budget(spec: TableRunSpec) -> int:
    """Return the number of objective evaluations that a run's epochs allow."""
    return spec.epochs * -(-spec.examples // spec.batch_size)


class RecipeSolver:
    """Runs the solver that a recipe's ``train.solver`` names.

    This class implements `paramserver.training.task.RunSolver`. Checkpoints are taken between
    iterations and include the solver's state, so a resumed run continues exactly where it stopped.
    """

    def __init__(
        self,
        train: TrainConfig,
        model: Model,
        spec: TableRunSpec,
        peer: PeerContext,
        checkpoint: Checkpoint | None,
    ) -> None:
        self._train = train
        self._model = model
        self._checkpoint = checkpoint
        self._spec = spec
        self._peer = peer
        self._save: Callable[[], Awaitable[None]] | None = None
        self._best = FIRST_POINT
        self._last: tuple[dict[str, Any] | None, Collection[str]] = None, ()
        self._passes = 0
        self._state: SolverState | None = None
        self.outcome = SolverOutcome()
        self.weights: Floats | None = None

    def checkpoint_next(self, save: Callable[[], Awaitable[None]]) -> None:
        """Request a checkpoint. The solver awaits ``save`` after it completes its next iteration."""
        self._save = save

    def write_state(self, directory: Path) -> None:
        """Write the solver's state after its last iteration to ``directory``, for a checkpoint."""
        if self._state is not None:
            self._state.write(directory)

    async def run(self) -> None:
        """Minimize the objective, then end the run with the best weights in the table.

        Raises:
            ParamserverError: The scheduler or a shard timed out, or rejected a request.
        """
        spec = self._spec
        checkpoint = self._checkpoint
        table = TableClient(
            run_router(self._peer, spec, TIMEOUT_FACTOR * spec.recovery_timeout), self._peer.me
        )
        state = await asyncio.to_thread(SolverState.read, checkpoint) if checkpoint else None
        step = int(checkpoint.run["step"]) if checkpoint is not None else 0
        async with table.vectors() as vectors:
            l2 = self._train.l2
            objective = RunObjective(spec, self._peer, vectors, l2, step)
            over = False
            try:
                await objective.begin(used=state is None or not state.vectors)
            except Stopped as stopped:
                over = stopped.over
                if over and state is None:
                    return  # there may be no weights yet
            await vectors.put(L2_MASK, self._l2_mask())
            if state is not None:
                self.outcome = state.found
                for name, values in state.vectors.items():
                    await vectors.put(name, values)
            if self._best not in vectors.names:
                await vectors.compute({self._best: {WEIGHTS: 1.0}})
            try:
                await self._solve(objective, vectors, state)
            except Stopped as stopped:
                over = stopped.over
            if over:
                self.weights = await vectors.get(self._best)
            if self.outcome.objective is not None and objective.examples:
                loss = await objective.mean_loss(self._best, self.outcome.objective)
                self.outcome = self.outcome._replace(loss=loss)
            self._state = await self._snapshot_state(vectors)
            if not over:
                await objective.begin_step(self._best, over=True)

    async def _solve(
        self, objective: RunObjective, vectors: TableVectors, state: SolverState | None
    ) -> None:
        """Minimize the objective on one minibatch after another, until the run's passes are used up.

        Raises:
            Stopped: The run is stopping.
        """
        spec = self._spec
        solver = None
        if state is not None:
            self._passes = state.passes
            if state.values is not None:
                solver = Solver.load(state.values, vectors, objective, self._method())
        full_batch = spec.batch_size >= spec.examples
        passes = pass_budget(spec)
        local_steps = passes if full_batch else self._train.first_local_steps
        while True:
            if solver is None:
                prefix = f"{self._passes} "
                solver = await Solver.start(vectors, objective, self._method(), self._best, prefix)
            limits = StoppingCriteria(max_passes=min(local_steps, passes - self._passes))
            await self._minimize(solver, limits, vectors)
            over = full_batch or self._passes + solver.passes >= passes
            if over:
                self.outcome = self.outcome._replace(stopped_because=solver.stopped)
            if full_batch or (
                over and solver.passes < local_steps and solver.stopped is StopReason.MAX_PASSES
            ):
                return  # resuming with more epochs continues on this minibatch
            self._passes += solver.passes
            self._last = None, ()
            objective.next_minibatch()
            if over:
                return
            needed = (self._best, L2_MASK)
            await vectors.compute(drop=[name for name in vectors.names if name not in needed])
            solver = None

    async def _minimize(
        self, solver: Solver, limits: StoppingCriteria, vectors: TableVectors
    ) -> None:
        """Minimize over one minibatch, taking any requested checkpoints between iterations."""
        self._record(solver)
        async for _ in solver.run(limits):
            self._record(solver)
            if self._save is not None:
                save = self._save
                self._save = None
                self._state = await self._snapshot_state(vectors)
                await save()

    def _record(self, solver: Solver) -> None:
        self._best = solver.point.position
        if solver.point.objective != self.outcome.objective:
            self.outcome = SolverOutcome(solver.point.objective)
        self._last = solver.save(), solver.live_vectors

    async def _snapshot_state(self, vectors: TableVectors) -> SolverState:
        """Download the solver's state as of its last iteration."""
        values, kept = self._last
        arrays = {name: await vectors.get(name) for name in kept}
        if values is None and self.weights is not None:
            arrays[FIRST_POINT] = self.weights  # the table has a trial point instead
        return SolverState(values, arrays, self._passes, self.outcome)

    def _method(self) -> Method:
        match self._train.solver:
            case "lbfgs":
                return Lbfgs()
            case "cg":
                return ConjugateGradient(self._spec.table.size)
            case _:
                return LineGradientDescent()

    def _l2_mask(self) -> Floats:
        """Return a vector that marks the elements to which the L2 penalty applies.

        It is 0 for biases and 1 for all other weights. `check_solver` has rejected any model with
        tensors that are not trained.
        """
        mask = np.zeros(self._spec.table.size, np.float32)
        for tensor in self._model.layout:
            mask[tensor.span] = not tensor.name.endswith(UNPENALIZED_SUFFIX)
        return mask

"""The `Task` of a simulated run, and a handle on the real driver that trains it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file, save_file

from nodes.builtin.solvers.distributed.objective import RunObjective
from paramserver.base.arrays import Floats
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.rows import MappedRows
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import MODEL_FILE, Checkpoint, open_log
from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.client.table import TableClient
from paramserver.client.vectors import WEIGHTS
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.run_document import JournalEvent, RunDocument
from paramserver.training.context import PeerContext, run_router
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import drive
from paramserver.training.result import Result
from paramserver.training.task import RunSolver, SolverOutcome
from tests.harness.simulation.blobs import SimulatedData
from tests.harness.simulation.rows import IDS, SavedRows

MAX_RESTARTS = 1000


class NoModel(AssertionError):
    """A run ended without saving a model."""


class ArithmeticTask:
    """A task with a fixed specification, whose model file is the flat weight vector."""

    def __init__(self, spec: TableRunSpec, directory: Path) -> None:
        self._spec = spec
        self._blobs = SimulatedData.of(spec).write(directory)

    def spec(self, name: str, workers: int, microbatches: int | None) -> TableRunSpec:
        """Return the fixed specification."""
        return self._spec

    def blobs(self) -> Mapping[str, Path]:
        """Return the files of the run's data."""
        return self._blobs

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        """Write the weights as one tensor."""
        save_file({"weights": weights}, path, dict(metadata) or None)

    def has_diverged(self, weights: Floats) -> bool:
        """Return False: counting cannot diverge."""
        return False

    def test_report(self, payloads: Sequence[bytes]) -> dict[str, Any]:
        """Return no details."""
        return {}

    def solver(
        self, spec: TableRunSpec, peer: PeerContext, checkpoint: Checkpoint | None
    ) -> RunSolver | None:
        """Return a solver if the run needs one."""
        return SgdSolver(spec, peer) if spec.uses_solver else None


class SgdSolver:
    """Computes what SGD with learning rate 1 would, using vector operations on the shards."""

    def __init__(self, spec: TableRunSpec, peer: PeerContext) -> None:
        self._spec = spec
        self._peer = peer
        self.outcome = SolverOutcome()
        self.weights: Floats | None = None

    async def run(self) -> None:
        """Take one step per minibatch until the epochs are done."""
        spec = self._spec
        peer = self._peer
        table = TableClient(run_router(peer, spec, spec.recovery_timeout), peer.me)
        steps = spec.epochs * spec.examples // spec.batch_size
        async with table.vectors() as vectors:
            objective = RunObjective(spec, peer, vectors, 0.0, 0)
            await objective.begin(used=True)
            await vectors.compute({"0": {WEIGHTS: 1.0}})
            for step in range(steps):
                point = str(step)
                following = str(step + 1)
                gradient = f"gradient {step}"
                await objective.evaluate(point, gradient)
                update = {following: {point: 1.0, gradient: -1.0 / spec.batch_size}}
                await vectors.compute(update, drop=[point, gradient])
                objective.next_minibatch()
            await objective.begin_step(str(steps), over=True)

    def checkpoint_next(self, save: Callable[[], Awaitable[None]]) -> None:
        """Skip the checkpoint: a new attempt starts from scratch."""

    def write_state(self, directory: Path) -> None:
        """Write nothing."""


@dataclass(slots=True)
class RunOutcome:
    """The last attempt's specification, the final state, weights and rows of a run."""

    spec: TableRunSpec
    state: RunDocument
    weights: Floats
    rows: SavedRows

    @classmethod
    def load(cls, spec: TableRunSpec, state: RunDocument, model: Path) -> RunOutcome:
        """Read the weights and rows from a model file."""
        rows = {
            name: (len(own), own.lookup(IDS))
            for name, own in MappedRows.open(TensorFile(model)).items()
        }
        return cls(spec, state, load_file(model)["weights"], rows)


class SimulatedRun:
    """Trains ``spec`` through ``peer`` into ``output``, with a checkpoint every ``interval`` seconds.

    The checkpoints go to the directory ``checkpoints``, and by default into ``output``.

    Attributes:
        state: The latest state that the driver has received.
        events: The journal's events that it has received, by attempt and sequence number.
    """

    def __init__(
        self,
        peer: PeerContext,
        spec: TableRunSpec,
        output: Path,
        interval: float,
        checkpoints: Directory | None = None,
    ) -> None:
        self._log = CheckpointLog(checkpoints) if checkpoints else open_log(output)
        self._peer = peer
        self._spec = spec
        self._output = output
        self._plan = Plan(ArithmeticTask(spec, output), spec.name, interval, keep_checkpoints=2)
        self._driver: Driver | None = None
        self._stop_after: int | None = None
        self.state: RunDocument | None = None
        self.events: dict[tuple[int, int], JournalEvent] = {}

    def _receive(self, state: RunDocument) -> None:
        self.state = state
        if self._driver and self._stop_after is not None and state["steps"] >= self._stop_after:
            self._driver.stop("simulation")
        self.events.update({(state["attempt"], event["seq"]): event for event in state["events"]})

    @property
    def spec(self) -> TableRunSpec:
        """The specification of the current attempt."""
        return self._driver._spec if self._driver is not None else self._spec

    @property
    def attempt(self) -> int:
        """The number of the current attempt."""
        return self._driver._spec.attempt if self._driver is not None else 1

    async def run_to_the_end(self, stop_after: int | None) -> RunOutcome:
        """Like `run`, but resume the run if a peer stops it, or the user after ``stop_after`` steps."""
        self._stop_after = stop_after
        try:
            if (outcome := await self.run()).state["status"] != "stopped":
                return outcome
        except NoModel:  # which is right only for a run that was stopped before its first step
            if self.state is None or (self.state["status"], self.state["steps"]) != ("stopped", 0):
                raise
        self._stop_after = None
        return await self.run()

    async def run(self) -> RunOutcome:
        """Drive the run to its end, resuming from a checkpoint if it has one."""
        plan = replace(self._plan, log=RunLog(self._log))
        given = self._spec
        plan = replace(plan, resume=plan.latest_resume())
        spec = plan.spec(
            workers=given.workers,
            min_workers=given.min_workers,
            max_workers=given.max_workers,
            min_shards=given.min_shards,
        )
        driver = Driver(plan, spec, self._peer, self._output, self._receive)
        result = Result(spec.name, "simulation")
        await drive(
            driver, result, lambda new: setattr(self, "_driver", new), restarts=MAX_RESTARTS
        )
        assert self._driver is not None
        assert self.state is not None
        if result.model_file is None:
            raise NoModel(f"the run left no model: {result.status}: {result.error}")
        return RunOutcome.load(self._driver._spec, self.state, self._output / MODEL_FILE)

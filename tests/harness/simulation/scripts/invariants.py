"""The properties of a script's run that must hold under any fault.

The script itself checks each total, and that all workers have the same state.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from nodes.frameworks.project.messages import ReturnFiles
from paramserver.checkpoint.runs.saved import MODEL_FILE, STATE_FILE, attempt_and_step
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.errors import ParamserverError, UserError
from tests.harness.simulation.loop import InvariantViolation, Process
from tests.harness.simulation.scripts.scenario import EXAMPLES, STEPS_PER_EPOCH
from tests.harness.simulation.scripts.script import LATEST_FILE, State, expected_weights
from tests.harness.simulation.scripts.worker import WorkerProcess

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.run import ScriptRun


class ScriptInvariants:
    """Watches a run, and reports a violation to its event loop or raises `InvariantViolation`."""

    def __init__(self, run: ScriptRun) -> None:
        self._run = run
        self._scenario = run.scenario
        self._fail = run.loop.violations.append
        self._claimant: WorkerProcess | None = None
        self._terms: dict[WorkerProcess, tuple[int, int, int]] = {}
        self._returned: list[int] = []  # the last content of the user's `LATEST_FILE`
        run.cluster.fabric.on_reply = self._on_reply

    def term_of(self, worker: WorkerProcess) -> tuple[int, int, int]:
        """Return a value that is greater for each later main worker."""
        replica = worker.replica
        assert replica is not None
        term = (self._run.sessions, replica.spec.attempt, replica.role_generation)
        return self._terms.setdefault(worker, term)

    def on_grant(self, worker: WorkerProcess) -> None:
        """Check that only one worker at a time runs the main worker's set-up before ``prepare``."""
        other = self._claimant
        self._claimant = worker
        self._run.events["granted claims"] += 1
        if other is not None and other.is_alive and other.group and not other.group.joined:
            self._fail(f"{other.name} and {worker.name} both run the main worker's set-up")

    def _on_reply(self, _client: Process, _server: Process, request: object, _: object) -> None:
        if isinstance(request, ReturnFiles):
            self._check_returned_file()

    def _check_returned_file(self) -> None:
        """Check that a deposed main worker has not overwritten the file of its successor."""
        file = Path(LATEST_FILE)
        returned = json.loads(file.read_text()) if file.exists() else []
        if returned < self._returned:
            self._fail(f"{LATEST_FILE} has gone back from {self._returned} to {returned}")
        self._returned = returned

    def check_checkpoints(self) -> None:
        """Check that each checkpoint has the right state for its step."""
        for file in self._run.output.glob(f"checkpoints/*/{STATE_FILE}"):
            state = State(**json.loads(file.read_text()))
            if state.place == "epoch_start":
                self._fail("a checkpoint was saved at the start of an epoch")
            if state.step != attempt_and_step(file.parent.name)[1]:
                self._fail(f"checkpoint {file.parent.name} has the state of step {state.step}")
            if state.weights != expected_weights(self._scenario.seed, state.step):
                self._fail(f"checkpoint {file.parent.name} has wrong weights")

    def check_failure(self, error: ParamserverError) -> None:
        """Check that the faults explain why ``paramserver run`` has ended with an error."""
        if isinstance(error, UserError) and self._run.errors:
            return
        raise InvariantViolation(f"the run has failed: {error!r}") from error

    def check_result(self) -> None:
        """Check the model, the files and the statistics of the completed run."""
        run = self._run
        steps = self._scenario.steps
        epochs = steps // STEPS_PER_EPOCH
        final = State(**TensorFile(run.output / MODEL_FILE).json_metadata("state"))
        expected = expected_weights(self._scenario.seed, steps)
        if (final.step, final.weights) != (steps, expected):
            raise InvariantViolation(f"the final state is {final}, and not {expected}")
        if self._scenario.uses_main:
            self._check_main_worker()
        state = run.state
        assert state is not None
        counted = (state["steps"], state["examples"], state["epochs"], state["validation"]["last"])
        last = {"epoch": epochs, "steps": steps, "metrics": {"val_f1": 0.5}}
        if counted != (steps, steps * EXAMPLES, epochs, last):
            raise InvariantViolation(f"the scheduler has counted {counted}")
        if not (run.faults or self._scenario.lossy) and run.sessions == 1:
            self._check_undisturbed()

    def _check_main_worker(self) -> None:
        if not self._run.ends:
            raise InvariantViolation("no main worker has run the end of the script")
        if not self._scenario.in_place:  # nothing fences a worker that writes to the user's disk
            self._check_returned_file()
            if self._returned[-1:] != [self._scenario.steps + 1]:
                raise InvariantViolation(f"the last {LATEST_FILE} is missing: {self._returned}")

    def _check_undisturbed(self) -> None:
        run = self._run
        state = run.state
        assert state is not None
        attempts = 1 + run.events["rollbacks"]
        evicted = {name for name, why in state["eviction_causes"].items() if why != "not_admitted"}
        if state["attempt"] != attempts or evicted - run.expelled:
            raise InvariantViolation(f"attempt {state['attempt']} has evicted {state['evicted']}")

"""The properties of a script's run that must hold under any fault.

The script itself checks each total, and that all workers have the same state.
"""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from nodes.frameworks.messages import CommitState, StateLocation
from nodes.frameworks.project.messages import ReturnFiles
from paramserver.checkpoint.runs.saved import MODEL_FILE, STATE_FILE, has_checkpoints, load_latest
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.errors import (
    Fenced,
    NoWorkers,
    ParamserverError,
    ScriptFailed,
    SlicesLost,
    UserError,
)
from paramserver.files.messages import ReadBlobs, WriteBlobs
from paramserver.rpc.wire.messages import Failure
from paramserver.scheduler.messages import Place
from paramserver.shard.reducer.messages import ChunkRef, ChunkTotal, ReduceChunk
from tests.harness.simulation.loop import InvariantViolation, Process
from tests.harness.simulation.scripts.scenario import EXAMPLES, STEPS_PER_EPOCH
from tests.harness.simulation.scripts.script import LATEST_FILE, STEP_FILE, State, expected_weights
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
        self._checkpoint = (0, 0)  # the attempt and the step of the newest one
        self._offered: set[str] = set()  # the names of the states that workers have offered
        self._hosts = dict(zip((peer.name for peer in run.peers), run.scenario.hosts, strict=False))
        self._crossings = Counter[tuple[str, ChunkRef]]()  # of each total, into each host

    def term_of(self, worker: WorkerProcess) -> tuple[int, int, int]:
        """Return a value that is greater for each later main worker."""
        member = worker.member
        assert member is not None
        term = (self._run.sessions, member.spec.attempt, member.role_generation)
        return self._terms.setdefault(worker, term)

    def on_grant(self, worker: WorkerProcess) -> None:
        """Check that only one worker at a time runs the main worker's set-up before ``prepare``."""
        other = self._claimant
        self._claimant = worker
        self._run.events["granted claims"] += 1
        if other is not None and other.is_alive and other.group and not other.group.joined:
            self._fail(f"{other.name} and {worker.name} both run the main worker's set-up")

    def after_boundary(self, worker: WorkerProcess, place: Place) -> None:
        """Check that no worker trains on once it has agreed that the main worker's role is vacant."""
        assert worker.member is not None
        if not worker.member.is_main:  # the role returns after a handover that has failed
            self._terms.pop(worker, None)
        must_wait = self._scenario.waits_for_main and place != "epoch_start"
        if must_wait and worker.member.collectives.plan.main is None:
            self._fail(f"{worker.name} trains on without a main worker")

    def before_step(self, worker: WorkerProcess, step: int) -> None:
        """Check that no attempt repeats a step that an earlier attempt's checkpoint has."""
        assert worker.member is not None
        attempt, saved = self._checkpoint
        if worker.member.spec.attempt > attempt and step < saved:
            self._fail(f"{worker.name} takes step {step}, although a checkpoint has {saved} steps")

    def on_reply(self, server: Process, request: object, reply: object) -> None:
        """Check what a request has done to the user's files, and count the routes of the states."""
        events = self._run.events
        if isinstance(request, ReturnFiles | WriteBlobs | CommitState) and isinstance(
            reply, Failure
        ):
            events["fenced requests"] += reply.code == Fenced.__name__
        if isinstance(request, ReturnFiles):
            self._check_returned_file()
        elif isinstance(request, CommitState):
            self._check_checkpoints()
        elif isinstance(reply, StateLocation) and reply.state is not None and reply.holders:
            self._offered.add(f"state/{reply.state.name}")
            events["concurrent joins"] += len(reply.holders) > 1
        elif isinstance(request, ReadBlobs) and request.scope in self._offered:
            events["relayed ranges" if server.name == "host" else "direct ranges"] += 1

    def on_chunk(
        self, client: Process, server: Process, request: ReduceChunk, reply: object
    ) -> None:
        """Count the totals that enter a host that has an aggregator."""
        host = self._hosts.get(client.name)
        if not (isinstance(reply, ChunkTotal) and reply.size is not None and request.chunk.size):
            return
        self._run.events["aggregated chunks"] += len(request.ranks) > 1
        self._run.events["compressed totals"] += reply.is_compressed
        driver = self._run.cluster.host.peer
        if host is None or host == self._hosts.get(server.name) or driver is None:
            return
        if any(one.host == host for one in driver.view.map.reducers(request.chunk.run)):
            self._crossings[host, request.chunk] += 1

    def _check_returned_file(self) -> None:
        """Check that a deposed main worker has not overwritten the file of its replacement."""
        file = Path(LATEST_FILE)
        returned = json.loads(file.read_text()) if file.exists() else []
        if returned < self._returned:
            self._fail(f"{LATEST_FILE} has gone back from {self._returned} to {returned}")
        self._returned = returned

    def _check_checkpoints(self) -> None:
        """Check that the newest checkpoint has the state of its step, and is not behind another."""
        if not has_checkpoints(self._run.output):
            return
        checkpoint = load_latest(self._run.output)
        state = State(**json.loads((checkpoint.directory / STATE_FILE).read_text()))
        step = checkpoint.step
        if state.place == "epoch_start":
            self._fail("a checkpoint was saved at the start of an epoch")
        if (state.step, state.weights) != (step, expected_weights(self._scenario.seed, step)):
            self._fail(f"the checkpoint of step {step} has {state}")
        if step < self._checkpoint[1]:
            self._fail(f"a checkpoint of step {step} follows one of step {self._checkpoint[1]}")
        self._checkpoint = (checkpoint.spec.attempt, step)

    def check_failure(self, error: ParamserverError) -> None:
        """Check that the faults explain why ``paramserver run`` has ended with an error."""
        run = self._run
        if isinstance(error, UserError) and run.errors:
            return
        if isinstance(error, SlicesLost) and run.stopped_session == run.sessions:
            return  # a run that is stopping starts no further attempt
        if isinstance(error, ScriptFailed) and run.events["hangs"] > 1:
            return
        if isinstance(error, NoWorkers) and self._has_lost_all_workers():
            return
        # Until a run has started, it takes a worker's error for a mistake in the cluster's set-up.
        is_disturbed = self._scenario.faults or self._scenario.lossy
        has_failed_start = any(peer.failed_starts for peer in run.peers)
        if is_disturbed and has_failed_start and not run.results[-1].steps:
            return
        raise InvariantViolation(f"the run has failed: {error!r}") from error

    def _has_lost_all_workers(self) -> bool:
        """Return True if all workers were turned away, except one whose host was down for too long."""
        scenario = self._scenario
        rejected = {
            one.name for one in self._run.spoiled if one.peer.join_status.rejection == "turned_away"
        }
        others = [one for one in self._run.peers if one.worker and one.name not in rejected]
        return len(others) <= 1 and scenario.replaced_after > scenario.recovery_timeout

    def check_result(self) -> None:
        """Check the model, the files and the statistics of the completed run."""
        run = self._run
        steps = self._scenario.steps
        epochs = steps // STEPS_PER_EPOCH
        self._check_checkpoints()
        if not (run.output / MODEL_FILE).exists():
            raise InvariantViolation("the run is done, but has no model")
        final = State(**TensorFile(run.output / MODEL_FILE).json_metadata("state"))
        expected = expected_weights(self._scenario.seed, steps)
        if (final.step, final.weights, final.place) != (steps, expected, "step"):
            raise InvariantViolation(f"the final state is {final}, and not {expected}")
        if self._scenario.uses_main:
            self._check_main_worker()
        self._check_gaps()
        state = run.state
        assert state is not None
        counted = (state["steps"], state["examples"], state["epochs"], state["validation"]["last"])
        last = {"epoch": epochs, "steps": steps, "metrics": {"val_f1": 0.5}}
        if counted != (steps, steps * EXAMPLES, epochs, last):
            raise InvariantViolation(f"the scheduler has counted {counted}")
        if not (run.faults or self._scenario.lossy) and run.sessions == 1:
            self._check_undisturbed()

    def _check_gaps(self) -> None:
        """Check that the result names each step whose code under ``is_main`` was dropped."""
        run = self._run
        scenario = self._scenario
        gaps = run.results[-1].main_gaps
        run.events["gaps"] += len(gaps)
        if gaps and not (scenario.uses_main and (run.faults or scenario.lossy or run.expelled)):
            raise InvariantViolation(f"nothing was lost, but the result names {gaps}")
        if not scenario.uses_main:
            return
        unsaved = {s for s in range(scenario.steps) if not Path(STEP_FILE.format(s)).exists()}
        unclosed = {*range(STEPS_PER_EPOCH, scenario.steps + 1, STEPS_PER_EPOCH)} - run.closed
        for step in sorted(unsaved | unclosed):
            if not any(first <= step <= last for first, last in gaps):
                raise InvariantViolation(
                    f"the main worker's step {step} is lost, and not in {gaps}"
                )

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
        repeated = [key for key, count in self._crossings.items() if count > 1]
        if repeated and not (state["evicted"] or attempts > 1 or self._scenario.joins):
            raise InvariantViolation(f"a total has entered a host more than once: {repeated[0]}")
        if run.events["relayed ranges"] and not (
            self._scenario.firewall or state["evicted"] or attempts > 1
        ):
            raise InvariantViolation("the driver has relayed a state between connected workers")

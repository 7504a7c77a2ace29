"""Simulates one scenario, as a user who starts ``paramserver run`` again until the run is done."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from nodes.frameworks.member.member import ScriptMember
from paramserver.base.wording import echo, redirect_echo
from paramserver.errors import ParamserverError, UserError
from paramserver.files.cache import private_cache
from paramserver.monitor.events.progress import ProgressDisplay
from paramserver.peer.peer import Peer
from paramserver.scheduler.machine.script.run import ScriptRun as SchedulerState
from paramserver.scheduler.run_document import RunDocument
from paramserver.shard.reducer.messages import ReduceChunk
from paramserver.training.events import Event
from paramserver.training.result import Result
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.faults import Fault, inject
from tests.harness.simulation.loop import MAX_WORK, InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.scripts.faults import Triggers
from tests.harness.simulation.scripts.invariants import ScriptInvariants
from tests.harness.simulation.scripts.launcher import LaunchedPeer, LaunchedWorker
from tests.harness.simulation.scripts.losses import HostLosses
from tests.harness.simulation.scripts.scenario import RUN, SCRIPT, ScriptScenario
from tests.harness.simulation.scripts.script import Script, State
from tests.harness.simulation.scripts.session import SimulatedSession
from tests.harness.simulation.scripts.worker import WorkerProcess
from tests.harness.simulation.trace import Trace

RUN_TIMEOUT = 200.0


class ScriptRun:
    """The cluster of a scenario, and what has happened in it.

    Attributes:
        events: How often each rare path was taken.
        output: The run's directory.
        peers: The shards and the workers.
        faults: The faults that have been injected, or are waiting for their time.
        results: The result of each session, which is one execution of ``paramserver run``.
        stopped_session: The number of the session that the user has stopped, if any.
        state: The run's latest document.
        ends: How often the code has run that only the main worker runs at the script's end.
        closed: The steps after which a main worker has run an epoch's closing code.
        spoiled: The processes that have started with wrong weights.
        expelled: The workers that a test expects to be evicted.
        errors: The `UserError` of each of those workers that has ended with one.
    """

    def __init__(
        self, scenario: ScriptScenario, fabric: Fabric, directory: Path, events: Counter[str]
    ) -> None:
        directory = directory.resolve()
        Path(SCRIPT).touch()
        self.scenario = scenario
        self.loop = fabric.loop
        self.events = events
        self.output = directory / "output"
        self.faults: list[asyncio.Task[None]] = []
        self.results: list[Result] = []
        self.state: RunDocument | None = None
        self.ends = 0
        self.closed: set[int] = set()
        self.spoiled: list[WorkerProcess] = []
        self.expelled: set[str] = set()
        self.errors: dict[str, str] = {}
        self._directory = directory
        self.stopped_session: int | None = None
        self.cluster = Cluster(
            fabric,
            scenario.members,
            timeout=scenario.timeout,
            recovery_timeout=scenario.recovery_timeout,
            work=scenario.work,
            replicas=scenario.replicas,
            hosts=scenario.hosts,
        )
        self.peers = [self._create_peer(one.name, one.worker) for one in self.cluster.members]
        self.cluster.members = [*self.peers]
        for peer, speed in zip(self.peers, scenario.speeds, strict=False):
            peer.speed = speed
        self.triggers = Triggers(self)
        self.triggers.build_firewall()
        self.losses = HostLosses(self)
        self.invariants = ScriptInvariants(self)
        fabric.on_reply = self._on_reply

    @property
    def sessions(self) -> int:
        """How often ``paramserver run`` has been started."""
        return len(self.results)

    @property
    def scheduler_state(self) -> SchedulerState | None:
        """The state of the current attempt's scheduler, if the driver has one."""
        peer = self.cluster.host.peer
        hosted = peer.runs._hosted.get(RUN) if peer is not None else None
        state = hosted.service.run if hosted is not None and hosted.service else None
        return state if isinstance(state, SchedulerState) else None

    def _create_peer(self, name: str, is_worker: bool) -> LaunchedPeer:
        if is_worker:
            return LaunchedWorker(self.cluster, name, self._directory / name, self._execute)
        shard = LaunchedPeer(self.cluster, name)
        # A run waits for all shards that it has launched.
        shard.is_launched = all(name != late for _, late in self.scenario.joins)
        return shard

    def _on_reply(self, client: Process, server: Process, request: object, reply: object) -> None:
        if isinstance(request, ReduceChunk):
            self.invariants.on_chunk(client, server, request, reply)
        self.invariants.on_reply(server, request, reply)
        self.triggers.on_reply(server, request)

    def _execute(self, worker: WorkerProcess) -> None:
        try:
            Script(self, worker).execute()
        except UserError as error:
            if worker in self.spoiled:
                self.events["rejected newcomers"] += 1
            elif worker.name in self.expelled:
                self.errors[worker.name] = str(error)
            else:
                self.loop.violations.append(f"the script of {worker.name} has failed: {error}")
            raise

    async def train(self) -> None:
        """Resume the run until it is done. Each session has a cluster of its own."""
        cluster = self.cluster
        while True:
            host = cluster.host = Member(cluster, "host", shard=False, worker=False)
            host.start()
            host.process.work = MAX_WORK  # the supervisor's thread computes no gradients
            peer = await host.running()
            cluster.first_map = cluster.tree.get(f"{cluster.base}/map")[0]
            await self.loop.create_task(self._drive(peer), context=host.process.context.copy())
            await host.leave()
            if self.results[-1].status == "done":
                return
            self.events[f"{self.results[-1].status} sessions"] += 1

    async def _drive(self, peer: Peer) -> None:
        session = SimulatedSession(self.output, peer, self.peers, self.scenario.min_workers)
        self.results.append(session.result)

        def on_event(event: Event) -> None:
            if event["kind"] != "progress":
                return
            self.state = event["run"]
            limit = self.scenario.stops_after
            if limit is not None and self.state["steps"] >= limit and self.stopped_session is None:
                self.stopped_session = self.sessions
                session.stop("simulation")

        with private_cache(self._directory / "cache"), session:
            session.prepare(self.scenario.settings(), [SCRIPT], lambda line: echo(line.text))
            try:
                await session.run(ProgressDisplay(), on_event)
            except ParamserverError as error:
                self.invariants.check_failure(error)

    async def before_closing(self, member: ScriptMember) -> None:
        """Do nothing. Tests replace this method to disturb the code that closes an epoch."""

    async def before_collective(self, member: ScriptMember, state: State) -> str:
        """Return the label of a step's collectives. Tests replace this method to disturb a script."""
        return f"step {state.step}"

    def disturb(self, fault: Coroutine[Any, Any, None]) -> None:
        """Run a fault outside of the simulated processes, until the run is done."""
        context = self.loop.default_process.context.copy()
        self.faults.append(self.loop.create_task(fault, context=context))

    def crash(
        self, name: str, at: float = 0.0, seconds: float | None = None, *, silently: bool = False
    ) -> None:
        """Kill a peer in ``at`` seconds, and keep its host down for ``seconds``."""
        other = "host" if silently else name
        fault = Fault("crash", at, seconds or self.loop.random.uniform(0.1, 2.0), name, other)
        self.disturb(inject(self.cluster, fault))


async def run_script_scenario(
    scenario: ScriptScenario,
    loop: SimulatedLoop,
    trace: Trace,
    directory: Path,
    events: Counter[str],
) -> None:
    """Run a scenario while injecting its faults, and check the outcome. It needs `simulated_system`."""

    def show(text: str) -> None:  # not part of the digest, because it names temporary files
        trace.last.append(f"{loop.time():.6f} {loop.running().name} says: {text}")

    fabric = Fabric(loop, trace)
    fabric.slow = scenario.slow
    fabric.lossy = scenario.lossy
    with redirect_echo(show):
        run = ScriptRun(scenario, fabric, directory, events)
    late = {name: at for at, name in scenario.joins}
    for peer in run.peers:
        loop.call_later(late.get(peer.name, 0.0), peer.start)
    for fault in scenario.faults:
        run.disturb(inject(run.cluster, fault))
    training = asyncio.create_task(run.train())
    try:
        await asyncio.wait({training}, timeout=RUN_TIMEOUT)
        if not training.done():
            waits_for = run.state and run.state["waits_for"]
            raise InvariantViolation(f"after {RUN_TIMEOUT:g} s, the run waits for {waits_for}")
        training.result()
        run.invariants.check_result()
        run.losses.check_result()
    finally:
        for peer in run.peers:
            peer.is_lost = True
            peer.release()
    for task in run.faults:
        task.cancel()
    await asyncio.gather(*run.faults, return_exceptions=True)
    for peer in run.peers:
        await peer.wait_for_tasks()

"""Simulates a run whose drivers fail over, with the real storage protocol and the real driver.

Each driver is a process with its own peer and directory, and dies with the shard that started it.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from paramserver.base.waiting import in_background
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import MODEL_FILE
from paramserver.checkpoint.storage.directory import Content
from paramserver.config.spec.run import TableRunSpec
from paramserver.errors import BadCheckpoint, ParamserverError
from paramserver.peer.peer import Peer
from paramserver.remote.detached.client import ClusterRuns, StoredRuns
from paramserver.remote.detached.host import DriverHost
from paramserver.remote.detached.stored import RunState, StoredRun, open_runs
from paramserver.remote.detached.writer import RunWriter, StoredDriver
from paramserver.scheduler.run_document import RunDocument
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import drive
from paramserver.training.result import Result
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.faults import Fault, inject
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import InvariantViolation, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.rows import describe_rows
from tests.harness.simulation.scenario import draw_hosts, generate_scenario
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import ArithmeticTask, RunOutcome

SHARDS = 3
WORK = 0.3
CHECKPOINT_INTERVAL = 1.0
KEPT = 2
PAUSE_TIMEOUT = 60.0
RUN_TIMEOUT = 400.0
DRIVER_FAULTS = ("kill driver", "freeze driver", "kill host", "freeze host", "freeze both")
FAULTS = (*DRIVER_FAULTS, *DRIVER_FAULTS, "kill all", "full disk", "depose", "lossy")


@dataclass(frozen=True, slots=True)
class DetachedScenario:
    """A run, and faults as (kind, delay, seconds)."""

    spec: TableRunSpec
    faults: tuple[tuple[str, float, float], ...]
    hosts: str = ""

    @classmethod
    def generate(cls, seed: int, *, rows: bool = False) -> DetachedScenario:
        """Return the scenario of a seed; with ``rows``, its run always has sparse tables."""
        rng = Random(-seed - 1)
        spec = generate_scenario(seed, rows=rows).spec
        spec = spec.model_copy(update={"epochs": 3, "min_workers": 1, "min_shards": 1})
        faults = tuple(
            (rng.choice(FAULTS), rng.uniform(0.0, 3.0), rng.choice((0.3, 3.0, 6.0)) * spec.timeout)
            for _ in range(rng.randint(1, 4))
        )
        return cls(spec, faults, draw_hosts(rng, SHARDS))

    def __str__(self) -> str:
        table = self.spec.table
        faults = (f"{kind} after {at:.2f} for {seconds:.1f} s" for kind, at, seconds in self.faults)
        rows = f", {describe_rows(table)}" * bool(table.rows)
        hosts = f", hosts {self.hosts}" * bool(self.hosts)
        return f"{table.consistency} {table.combine}{rows}{hosts}: {'; '.join(faults)}"


class CheckedDirectory(MemoryDirectory):
    """A storage in which it is a violation if the run's state or its last checkpoint lacks a file."""

    def __init__(self, loop: SimulatedLoop, run: str) -> None:
        super().__init__()
        self._loop = loop
        self._run = StoredRun(self, run)

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        super().delete(keys)
        self._check(keys)

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        super().write(key, *parts)
        self._check([key] if "/states/" in key else [])

    def _check(self, changed: Sequence[str]) -> None:
        if changed and (state := self._run.state()) is not None:
            try:
                for parts in self._run.read_index(state).values():
                    for part in parts:
                        self._run.read_part(part)
                if (checkpoint := self._run.log(state).latest()) is not None:
                    for name in checkpoint.manifest.files:
                        checkpoint.read(name)
                elif state.checkpoint is not None:
                    raise BadCheckpoint(f"{state.checkpoint} is gone")
            except ParamserverError as error:
                self._loop.violations.append(
                    f"the state of tenure {state.tenure} is broken: {error}"
                )


class DetachedCluster:
    """Shards with storage, and the drivers that they start."""

    def __init__(
        self,
        spec: TableRunSpec,
        loop: SimulatedLoop,
        trace: Trace,
        directory: Path,
        hosts: str = "",
    ) -> None:
        self._spec = spec
        self._loop = loop
        self._directory = directory
        self.cluster = Cluster(
            Fabric(loop, trace),
            [(True, True)] * SHARDS,
            timeout=spec.timeout,
            recovery_timeout=spec.recovery_timeout,
            work=WORK,
            replicas=2,
            hosts=hosts,
        )
        self.storage = self.cluster.storage = CheckedDirectory(loop, spec.name)
        self.stored = StoredRun(self.storage, spec.name)
        self.cluster.service = self._host
        self.drivers: list[tuple[Member, Member]] = []
        """Each driver so far, with its shard."""
        self.outcome: tuple[TableRunSpec, RunDocument] | None = None
        self.interval = CHECKPOINT_INTERVAL
        self.latest: RunDocument | None = None
        """The last state that a driver has received."""
        self._numbers = itertools.count()
        self._hosts: dict[Member, DriverHost] = {}

    async def _host(self, member: Member, peer: Peer) -> None:
        assert self.cluster.storage is not None
        host = DriverHost(peer, self.cluster.storage, partial(self.run_driver, member))
        self._hosts[member] = host
        await host.run()

    async def terminate(self, member: Member) -> None:
        """Shut a peer down as SIGTERM does, with the drivers that it has started."""
        assert member.peer is not None
        context = member.process.context
        await self._loop.create_task(member.peer.drain(), context=context.copy())
        if member in self._hosts:
            await self._loop.create_task(self._hosts[member].hand_over(), context=context.copy())
        await member.leave()

    async def run_driver(self, host: Member, state: RunState, leaving: asyncio.Event) -> str | None:
        """Run the driver of a tenure; see `StartDriver`."""
        driver = Member(self.cluster, f"driver-{next(self._numbers)}", shard=False, worker=False)
        self.drivers.append((host, driver))
        try:
            return await driver.run_once(partial(self._drive, state, leaving))
        finally:
            driver.down = True

    async def _drive(self, state: RunState, leaving: asyncio.Event, peer: Peer) -> None:
        spec = self._spec
        output = self._directory / peer.me.name
        output.mkdir()
        result = Result(spec.name, "simulation")
        assert self.cluster.storage is not None
        writer = RunWriter(StoredRun(self.cluster.storage, spec.name), state, output)
        drivers: list[Driver] = []
        tasks: list[asyncio.Task[None]] = []

        def train() -> asyncio.Task[None]:
            training = self._train(peer, result, output, state.tenure, writer.log, drivers)
            tasks.append(asyncio.create_task(training))
            return tasks[-1]

        def stop(reason: str) -> bool:
            """Do what `Successor` does."""
            has_started = bool(drivers) and drivers[-1].started
            if not tasks or (spec.name in peer.view.map.runs and not has_started):
                return False
            if drivers and drivers[-1].may_have_trained:
                drivers[-1].stop(reason)
            else:
                tasks[-1].cancel()
            return True

        stored = StoredDriver(peer, writer, result, stop, lambda: None)

        async def hand_over() -> None:
            await leaving.wait()
            stored.hand_over()

        async with in_background(hand_over()):
            await stored.run(train)

    async def _train(
        self,
        peer: Peer,
        result: Result,
        output: Path,
        tenure: int,
        log: RunLog,
        drivers: list[Driver],
    ) -> None:
        plan = Plan(ArithmeticTask(self._spec, output), self._spec.name, self.interval, KEPT)
        plan = replace(plan, log=log, tenure=tenure, pause_timeout=PAUSE_TIMEOUT)
        plan = replace(plan, resume=plan.latest_resume())

        def receive(state: RunDocument) -> None:
            self.latest = state
            if state["phase"] == "finished" and self.stored.latest_tenure()[0] == tenure:
                self.outcome = drivers[-1]._spec, state

        spec = plan.spec(workers=SHARDS, min_workers=1, min_shards=1)
        await drive(Driver(plan, spec, peer, output, receive), result, drivers.append, restarts=0)

    async def inject(self, kind: str, seconds: float) -> None:
        """Inject a fault into the newest driver or its shard, and wait until it is over."""
        cluster = self.cluster
        host, driver = self.drivers[-1]
        cluster.record(f"fault: {kind}")
        shard = [host]
        if kind == "kill driver":
            if not driver.down:
                driver.crash(silently=seconds > 1)
        elif kind.startswith("kill"):
            victims = shard if kind == "kill host" else cluster.members
            for member in victims:
                member.crash(silently=seconds > 1)
            await asyncio.sleep(seconds)
            for member in victims:
                member.start()
        elif kind.startswith("freeze"):
            frozen = {"freeze driver": [driver], "freeze host": shard}.get(kind, [driver, *shard])
            for member in frozen:
                self._loop.freeze(member.process)
            await asyncio.sleep(seconds)
            for member in frozen:
                self._loop.thaw(member.process)
        elif kind == "full disk":
            self.storage.full = True
            await asyncio.sleep(seconds)
            self.storage.full = False
        else:
            await inject(cluster, Fault(kind, 0.0, seconds, "peer-0", "peer-1"))


async def download_model(runs: StoredRuns, run: str, path: Path) -> RunState:
    """Copy the model of a run that has ended to ``path``, and return the run's state."""
    view = await runs.view(run)
    await asyncio.to_thread(path.write_bytes, await view.read(MODEL_FILE))
    return view.state


async def run_detached_scenario(
    scenario: DetachedScenario, loop: SimulatedLoop, trace: Trace, directory: Path
) -> None:
    """Submit a run, inject the faults, and check the model that a client downloads."""
    spec = scenario.spec
    world = DetachedCluster(spec, loop, trace, directory, scenario.hosts)
    cluster = world.cluster
    cluster.host.start()
    peer = await cluster.host.running()
    for member in cluster.members:
        member.start()
    runs = ClusterRuns(peer.coordinator, peer.pool, peer.config.cluster)
    submitter = runs.submit(spec.name, {}, {})
    submitting = loop.create_task(submitter, context=cluster.host.process.context.copy())
    async with asyncio.timeout(RUN_TIMEOUT):
        while not world.drivers or not open_runs(world.storage):
            await asyncio.sleep(0.1)
        for kind, delay, seconds in scenario.faults:
            await asyncio.sleep(delay)
            await world.inject(kind, seconds)
        while (
            open_runs(world.storage)
            or peer.view.map.runs
            or not all(driver.down for _, driver in world.drivers)
        ):
            await asyncio.sleep(0.5)
    await submitting
    download = download_model(runs, spec.name, directory / MODEL_FILE)
    state = await loop.create_task(download, context=cluster.host.process.context.copy())
    if state.status != "done" or world.outcome is None:
        raise InvariantViolation(f"the run is {state.status}: {state.error}")
    outcome = RunOutcome.load(*world.outcome, directory / MODEL_FILE)
    check_final_state(outcome, fault_free=False)
    # A shard that was frozen may finish its part of a checkpoint after the run has ended.
    froze = any(kind.startswith("freeze") for kind, *_ in scenario.faults)
    folders = {key.partition("/")[0] for key in world.stored.checkpoints.directory.list("")}
    if len(left := sorted(folders - {"log"})) > KEPT and not froze:
        raise InvariantViolation(f"the run has left old checkpoints behind: {left}")
    for member in (*cluster.members, cluster.host):
        await member.leave()

"""Simulates a table or a run on a faulty disk, and checks every restore.

Files go missing, or become empty, truncated or flipped. The disk is full, hangs, or loses its mount.
Shards or the whole cluster are killed, and start again. Each fault strikes before a random operation of
the disk, so it can hit any step of writing, collecting and restoring.

A restore must yield the last acknowledged checkpoint or a later one. An older one is allowed only if
all later ones are damaged, and only if the run announces that or the table's operator asks for it. A
refusal needs damage as its reason. `tests.harness.simulation.disk.Oracle` checks the deletions.

Most runs have sparse tables, whose checkpoints form chains of increments. In BSP, the rows of every
acknowledged checkpoint must be those of its step, whether or not it is ever restored.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.log import CheckpointLog, LogPosition
from paramserver.checkpoint.manifest import Manifest
from paramserver.checkpoint.runs.saved import MODEL_FILE
from paramserver.checkpoint.storage.directory import MARKER, Subdirectory, marker
from paramserver.checkpoint.tables.catalog import roll_back
from paramserver.client.table import TableClient
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import ITEMSIZE, MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import (
    BadCheckpoint,
    Fenced,
    LockLost,
    NotReady,
    RequestFailed,
    RolledBack,
    StorageFailed,
    TryAgain,
    UserError,
)
from paramserver.remote.detached.stored import StoredRun, part_of
from paramserver.scheduler.messages import ResumeRun
from paramserver.training.driver.driver import Driver
from paramserver.training.result import Result
from tests.harness.simulation.arithmetic import row_history
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.detached import SHARDS, DetachedCluster
from tests.harness.simulation.disk import DAMAGE, FaultyDisk, Saved
from tests.harness.simulation.durability import (
    DurableCluster,
    DurableScenario,
    MemoryDirectory,
)
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.rows import KEYS, draw_rows
from tests.harness.simulation.scenario import draw_hosts
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import RunOutcome, SimulatedRun

SUBJECTS = ("table", "direct run", "relayed run", "detached run")
OUTAGES = ("full", "hanging", "unmounted", "damaged marker")
KILLS = ("kill all", "kill shards")
TIMEOUT = 2.0
RECOVERY_TIMEOUT = 5.0
WORK = 0.2
INTERVAL = 0.05
SETTLE_TIMEOUT = 200.0
"""Virtual seconds within which a scenario must end."""
IDLE_LIMIT = 3.0
"""Seconds after which a fault strikes although the disk has not had enough operations."""
LIMITS = (
    ("paramserver.checkpoint.runs.snapshots.MIN_STEPS_AHEAD", 1),
    ("paramserver.checkpoint.slices.files.FILE_BYTES", 2000),
    ("paramserver.checkpoint.runs.chains.MAX_INCREMENTS", 3),
    ("paramserver.shard.rows.changes.MAX_RECENT_UPDATES", 2),
)
"""Limits under which a short run has many checkpoints, and its rows take several files."""


class DiskFault(NamedTuple):
    """A fault that strikes ``after`` so many operations of the disk. An outage lasts ``seconds``."""

    kind: str
    after: int
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind} after {self.after}" + f" for {self.seconds:g} s" * bool(self.seconds)


@dataclass(frozen=True, slots=True)
class DiskScenario:
    """One of `SUBJECTS`, its number of shards, its run unless it is a table, and a series of faults."""

    subject: str
    shards: int
    spec: TableRunSpec
    faults: tuple[DiskFault, ...]
    limits: tuple[tuple[str, int], ...] = LIMITS
    hosts: str = ""

    @classmethod
    def generate(cls, seed: int, *, rows: bool = False) -> DiskScenario:
        """Return the scenario of a seed; with ``rows``, its run always has sparse tables."""
        rng = Random(seed)
        subject = SUBJECTS[seed % len(SUBJECTS)]
        table = TableSpec(
            size=2 * MIN_SLICE_BYTES // ITEMSIZE,
            consistency=rng.choice(("bsp", "bsp", "asp")),
            optimizer=Optimizer(name="sgd", learning_rate=1.0),
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        spec = TableRunSpec(
            name="run",
            min_in_use=1024,
            table=draw_rows(rng, table) if rng.random() < 0.7 or rows else table,
            batch_size=8,
            examples=64,
            epochs=2,
            timeout=TIMEOUT,
            recovery_timeout=RECOVERY_TIMEOUT,
        )

        def draw(most: int) -> DiskFault:
            if rng.random() < 0.6:
                return DiskFault(rng.choice(DAMAGE), rng.randint(1, most))
            seconds = rng.choice((0.05, 0.5, 0.5, 1.5, RECOVERY_TIMEOUT + 1))
            return DiskFault(rng.choice(OUTAGES), rng.randint(1, most), seconds)

        faults = [draw(60)]
        for _ in range(rng.choice((1, 1, 2))):
            faults += [draw(30)] * (rng.random() < 0.3)
            faults.append(DiskFault(rng.choice(KILLS), rng.randint(1, rng.choice((3, 10, 60)))))
            faults += [draw(25)] * (rng.random() < 0.5)  # these hit the restore
        shards = rng.choice((1, 1, 2))
        hosts = draw_hosts(rng, SHARDS) * (subject != "table")
        return cls(subject, shards, spec, tuple(faults), hosts=hosts)

    def __str__(self) -> str:
        table = self.spec.table
        details = f" ({table.consistency}{', rows' * bool(table.rows)})" * (self.subject != "table")
        details += f", hosts {self.hosts}" * bool(self.hosts)
        return f"{self.subject}{details}, {self.shards} shards: {'; '.join(map(str, self.faults))}"


class _Subject(logging.Handler, ABC):
    """A cluster that uses the disk, its faults, and an operator who reads its warnings.

    Attributes:
        events: How often a restore ended in each way.
        messages: The warnings so far.
    """

    cluster: Cluster

    def __init__(
        self, scenario: DiskScenario, disk: FaultyDisk, directory: Path, events: Counter[str]
    ) -> None:
        super().__init__(logging.WARNING)
        self.scenario = scenario
        self.disk = disk
        self.directory = directory
        self.events = events
        self.loop = disk.loop
        self.oracle = disk.oracle
        self.storage = Subdirectory(disk, "", "right")
        disk.files[MARKER] = marker("right")
        self.messages: list[str] = []
        self.has_checkpoints = asyncio.Event()
        self.faults_are_over = False
        self._restarting = asyncio.Lock()
        self._wanted = self.loop.random.choice((1, 2, 2, 3))
        if scenario.subject != "table" and scenario.spec.table.rows:
            self._wanted += self.loop.random.choice((0, 2, 2))  # the third is the first increment

    @abstractmethod
    def build(self, trace: Trace) -> None:
        """Create the `cluster`, without starting it."""

    @abstractmethod
    async def use(self) -> None:
        """Use the cluster until the work is done or is refused."""

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())

    def on_acknowledged(self, folder: str) -> None:
        self.oracle.on_acknowledged(folder)
        if len(self.oracle.acknowledged) >= self._wanted:
            self.has_checkpoints.set()

    def check_refusal(self, reason: object) -> None:
        """Check that nothing is left to restore."""
        if (intact := self.oracle.newest_intact) is not None or "is damaged" not in str(reason):
            raise InvariantViolation(f"refused with {intact and intact.folder} intact: {reason}")
        self.events["refusals"] += 1

    def spawn[T](self, work: Coroutine[Any, Any, T], process: Process) -> asyncio.Task[T]:
        return self.loop.create_task(work, context=process.context.copy())

    @property
    def shards(self) -> list[Member]:
        return self.cluster.members[: self.scenario.shards]

    def victims(self, kind: str) -> list[Member]:
        return [*self.shards, *[self.cluster.host] * (kind == "kill all")]

    async def start(self) -> None:
        """Start the peers that are not running."""
        if (host := self.cluster.host).down or not host.starts:
            host.start()
            await asyncio.sleep(0.05)
        for member in self.shards:
            member.start()

    async def restart(self, kind: str) -> None:
        async with self._restarting:
            self.kill(kind)
            await asyncio.sleep(0.1)
            await self.start()

    def kill(self, kind: str) -> None:
        self.cluster.record(f"fault: {kind}")
        for member in self.victims(kind):
            self.disk.dead.add(member.process)
            if member.starts and not member.down:
                member.crash(silently=False)

    async def inject(self) -> None:
        """Inject the scenario's faults. An outage goes on during the faults after it."""
        disk = self.disk
        outage = None
        await self.has_checkpoints.wait()
        async with asyncio.TaskGroup() as group:
            for fault in self.scenario.faults:
                if fault.kind in OUTAGES and outage is not None:
                    await outage
                disk.may_hang |= fault.kind == "hanging"
                await disk.before_operation(fault.after, partial(self._strike, fault), IDLE_LIMIT)
                if fault.kind in KILLS:
                    await self.restart(fault.kind)
                elif fault.kind in OUTAGES:
                    outage = group.create_task(self._end_outage(fault.seconds))
        self.faults_are_over = True

    def _strike(self, fault: DiskFault) -> None:
        disk = self.disk
        random = self.loop.random
        if fault.kind in KILLS:
            disk.dead.update(member.process for member in self.victims(fault.kind))
        elif fault.kind in DAMAGE:
            if keys := self.targets():
                disk.damage(random.choice(keys), fault.kind)
        else:
            self.cluster.record(f"fault: {fault}")
            disk.outage = fault.kind
            if self.scenario.subject == "relayed run" and fault.kind not in ("full", "hanging"):
                disk.outage = "unreachable"  # as a folder without a marker is while it is missing
            elif fault.kind == "damaged marker":
                disk.damage(MARKER, random.choice(DAMAGE))

    def targets(self) -> list[str]:
        """Return the files among which the next damage chooses."""
        matches = (re.search(r"/([0-9]{6}-[0-9]{10})", key) for key in self.disk.files)
        # The newest checkpoint matters most.
        newest = self.oracle.saved[-1] if self.loop.random.random() < 0.7 else None
        return [
            match.string
            for match in filter(None, matches)
            if self.oracle.may_damage(match.string)
            and (not newest or newest.folder.startswith(match[1]) or match.string in newest.files)
        ]

    async def _end_outage(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        self.disk.files[MARKER] = marker("right")
        self.disk.end_outage()

    @contextlib.contextmanager
    def observed(self) -> Iterator[None]:
        """Tell the oracle of each commit that returns, and read the warnings."""
        commit = CheckpointLog.commit

        def observe(log: CheckpointLog, position: LogPosition, manifest: Manifest) -> None:
            commit(log, position, manifest)
            if (
                self.disk.call is not None and not self.disk.call.has_hung
            ):  # or nobody may be waiting
                self.on_acknowledged(manifest.folder)

        logging.getLogger().addHandler(self)
        try:
            with mock.patch.object(CheckpointLog, "commit", observe):
                yield
        finally:
            logging.getLogger().removeHandler(self)

    async def shut_down(self) -> None:
        self.kill("kill all")
        self.disk.end_outage()
        for member in self.victims("kill all"):
            if member.starts:
                await member.leave()


class _Table(_Subject):
    """A library table, each of whose steps adds 1 to every weight, and is then checkpointed."""

    def build(self, trace: Trace) -> None:
        scenario = DurableScenario("bsp", self.scenario.shards, 1, 2, 600.0, 0.02, ())
        self._world = DurableCluster(self.loop, trace, scenario)
        self.cluster = self._world.cluster
        self.cluster.storage = self.storage
        self._floor = self._sent = 0  # the steps that are durable, and those that were attempted
        self._refused = asyncio.Event()
        self._is_restarted = self._restart_advised = False

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        if "or restart the cluster" in self.messages[-1]:  # a manifest vanished during the restore
            # A seal, which is empty, may have taken the place of a missing manifest.
            if all(self.disk.files.get(one.manifest) or one.deleted for one in self.oracle.saved):
                self.loop.violations.append(f"refused without damage: {self.messages[-1]}")
            self._restart_advised = True
            self._refused.set()
        elif "paramserver storage rollback" in self.messages[-1]:
            if not any(
                f"{key} is damaged" in self.messages[-1] and self.disk.files.get(key) != content
                for one in self.oracle.saved
                for key, content in one.files.items()
            ):
                self.loop.violations.append(f"refused without damage: {self.messages[-1]}")
            self._refused.set()

    def on_acknowledged(self, folder: str) -> None:
        super().on_acknowledged(folder)
        self._floor = max(self._floor, self.oracle.acknowledged[-1].version)

    def kill(self, kind: str) -> None:
        super().kill(kind)
        self._is_restarted = True

    async def use(self) -> None:
        client = self.spawn(self._push_and_checkpoint(), self._world.process)
        operator = self.spawn(self._operate(), Process("operator"))
        try:
            done, _ = await asyncio.wait({client, operator}, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            await cancel_and_wait(client)
            await cancel_and_wait(operator)

    async def _push_and_checkpoint(self) -> None:
        size = self.scenario.spec.table.size
        left = 2
        while True:
            try:
                is_restore = self._is_restarted
                self._is_restarted = False
                table = await self._world.client.create_table(
                    "table",
                    np.zeros(size, np.float32),
                    optimizer=Optimizer(learning_rate=1.0),
                    microbatches=1,
                    min_slice_bytes=MIN_SLICE_BYTES,
                    exist_ok=True,
                )
                floor = self._floor
                found = np.unique(await table.pull())
                if len(found) > 1 or found[0] not in range(min(floor, self._floor), self._sent + 1):
                    raise InvariantViolation(
                        f"the table has {found} steps, not {self._floor} to {self._sent}"
                    )
                self.events["restores"] += is_restore
                step = int(found[0])
                while left:
                    self._sent = max(self._sent, step + 1)
                    await table.push_microbatch(-np.ones(size, np.float32), step=step, microbatch=0)
                    step += 1
                    await self._checkpoint(table, step)
                    left -= self.faults_are_over
                return
            except (RolledBack, RequestFailed, NotReady, BadCheckpoint) as error:
                self._is_restarted |= is_restore
                self.cluster.record(f"the client starts over: {error}")
                await asyncio.sleep(0.3)
            except Fenced:
                if not self.oracle.has_false_seal:
                    raise
                await self.spawn(self.restart("kill shards"), self.loop.default_process)

    async def _checkpoint(self, table: TableClient, step: int) -> None:
        await table.checkpoint()
        self._floor = max(self._floor, step)

    async def _operate(self) -> None:
        """Follow the advice of each refusal; return if the table has no intact checkpoint."""
        while True:
            await self._refused.wait()
            await asyncio.sleep(self.loop.random.uniform(0.0, 1.5))
            if self._restart_advised:
                self._restart_advised = False
                self._refused.clear()
                await self.restart("kill all")
                continue
            log = CheckpointLog(self.storage.sub(self.oracle.saved[0].manifest.split("/log/")[0]))
            try:
                await self.loop.run_in_executor(None, self._roll_back, log)
            except StorageFailed, Fenced:
                continue
            except UserError as error:
                self.check_refusal(error)
                return
            self.events["rollbacks"] += 1
            self._refused.clear()
            await self.restart("kill shards")

    def _roll_back(self, log: CheckpointLog) -> None:
        try:
            self.oracle.on_given_up("; ".join(roll_back(log)[1]), self.disk.operations)
        finally:  # a command that was interrupted may have given up some checkpoints
            if (intact := self.oracle.newest_intact) is not None:
                self._floor = min(self._floor, intact.version)
            elif any(map(self.oracle.is_intact, self.oracle.saved)):
                self._floor = 0

    async def shut_down(self) -> None:
        await super().shut_down()
        await self._world.close()


class _Run(_Subject):
    """A run whose command is started again whenever it fails for a transient reason."""

    def build(self, trace: Trace) -> None:
        self.cluster = Cluster(
            Fabric(self.loop, trace),
            [(True, True), (True, False)],
            timeout=TIMEOUT,
            recovery_timeout=RECOVERY_TIMEOUT,
            work=WORK,
            replicas=1,
            hosts=self.scenario.hosts,
        )
        self.cluster.storage = self.storage if self.scenario.subject == "direct run" else None
        self._training: asyncio.Task[RunOutcome] | None = None

    def on_acknowledged(self, folder: str) -> None:
        super().on_acknowledged(folder)
        self.messages.clear()
        saved = next(one for one in self.oracle.saved if one.folder == folder)
        self.events["increments"] += saved.is_increment
        if self.scenario.spec.table.consistency == "bsp":
            self._check_rows(saved)

    def _check_rows(self, saved: Saved) -> None:
        """Check that a checkpoint's files add up to the rows and admission counts of its step."""
        spec = self.scenario.spec
        step = saved.version
        counters = itertools.count(len(spec.table.rows))
        for store, (name, table) in enumerate(spec.table.sparse_tables):
            expected = row_history(spec, name)[step]
            records, _ = saved.replay(store)
            found = {
                key: record[: table.dim].tolist()
                for key, record in records.items()
                if table.expire_after is None
                or step - int(record.view(np.uint32)[-1]) % 2**28 < table.expire_after
            }
            counts, deletions = saved.replay(next(counters)) if table.admit_after > 1 else ({}, 0)
            self.events["deletions"] += bool(deletions)
            self.events["expiries"] += len(found) < len(records)
            keys = KEYS[expected.stored]
            weights = expected.weights[expected.stored]
            if found != dict(zip(keys.tolist(), weights.tolist(), strict=True)):
                self.loop.violations.append(f"{saved.folder} has wrong rows in {name}")
            if [counts.get(key, [0])[0] for key in KEYS.tolist()] != expected.sightings.tolist():
                self.loop.violations.append(f"{saved.folder} has wrong admission counts in {name}")

    def _check_restore(self, request: object) -> None:
        """Check the state that a driver hands to the scheduler; the workers check the weights."""
        if not isinstance(request, ResumeRun) or self.loop.running() in self.disk.dead:
            return
        step = request.state["steps"]
        saved = self.oracle.saved
        last = self.oracle.acknowledged[-1]
        restored = next((one for one in reversed(saved) if one.version == step), last)
        self.events["restored increments"] += restored.is_increment
        if step in [one.version for one in saved[saved.index(last) :]]:
            self.events["restores"] += 1
            return
        self.events["fallbacks"] += 1
        self.events["fallbacks across chains"] += last.is_increment and restored.is_apart_from(last)
        intact = self.oracle.newest_intact
        warnings = "\n".join(self.messages)
        allowed = saved[saved.index(intact) :] if intact is not None else saved
        repeats = sum(map(int, re.findall("which repeats ([0-9]+) step", warnings)))
        if step not in [one.version for one in allowed]:
            self.loop.violations.append(f"went back to step {step}, past an intact checkpoint")
        elif f"falling back to the checkpoint of step {step}," not in warnings:
            self.loop.violations.append(f"went back from step {last.version} to {step} in silence")
        elif step + repeats < last.version and "the steps since then" not in warnings:
            self.loop.violations.append(f"step {last.version} is lost, but: {warnings}")
        self.oracle.on_given_up(warnings, self.disk.operations)

    @contextlib.contextmanager
    def observed(self) -> Iterator[None]:
        """Also check where each attempt starts."""
        run = Driver.run

        async def observe(driver: Driver, result: Result) -> Result:
            if driver.plan.resume is None and self.oracle.acknowledged:
                self.loop.violations.append("the run starts from scratch despite its checkpoints")
            return await run(driver, result)

        self.cluster.fabric.request_hooks.append(self._check_restore)
        with super().observed(), mock.patch.object(Driver, "run", observe):
            yield

    def kill(self, kind: str) -> None:
        super().kill(kind)
        if kind == "kill all" and self._training is not None:
            self._training.cancel()

    async def use(self) -> None:
        host = self.cluster.host
        checkpoints = (self.cluster.storage or self.disk).sub("run/checkpoints")
        while True:
            async with self._restarting:
                run = SimulatedRun(
                    await host.running(), self.scenario.spec, self.directory, INTERVAL, checkpoints
                )
                process = host.process
                self._training = training = self.spawn(run.run(), process)
            try:
                await asyncio.wait({training})
            finally:
                if not training.done():
                    await cancel_and_wait(training)
            error = None if training.cancelled() else training.exception()
            is_sealed = isinstance(error, LockLost) and self.oracle.has_false_seal
            if process in self.disk.dead or is_sealed or isinstance(error, NotReady | TryAgain):
                self.cluster.record(f"the command starts again: {error}")
                await asyncio.sleep(0.3)
            elif isinstance(error, BadCheckpoint):
                return self.check_refusal(error)
            else:
                return check_final_state(training.result(), fault_free=False)


class _DetachedRun(_Run):
    """A run whose drivers the shards start."""

    def build(self, trace: Trace) -> None:
        spec = self.scenario.spec
        hosts = self.scenario.hosts
        world = self._world = DetachedCluster(spec, self.loop, trace, self.directory, hosts)
        self.cluster = world.cluster
        self._training = None
        self.cluster.work = WORK
        self.cluster.members[1].worker = False
        world.interval = INTERVAL
        self.cluster.storage = self.storage
        # The harness itself reads the real files, whatever the mount does.
        files = MemoryDirectory()
        files.files = self.disk.files
        world.stored = self._stored = StoredRun(files, "run")
        self._may_damage_state = True
        self._stored.submit(part_of(b"submission", 0), 0.0)

    def victims(self, kind: str) -> list[Member]:
        return [*super().victims(kind), *(driver for _, driver in self._world.drivers)]

    def targets(self) -> list[str]:
        """Now and then, choose the run's state, claims and markers. One of them may be damaged."""
        if not self._may_damage_state or self.loop.random.random() < 0.7:
            return super().targets()
        self._may_damage_state = False
        return [key for key in self.disk.files if re.match("detached/(states|tenures|open)/", key)]

    async def use(self) -> None:
        while (state := self._stored.state()) is None or not state.ended:
            await asyncio.sleep(0.5)
        if state.status != "done" or self._world.outcome is None:
            return self.check_refusal(state.error)
        model = self.directory / MODEL_FILE
        parts = self._stored.read_index(state)[MODEL_FILE]
        model.write_bytes(b"".join(map(self._stored.read_part, parts)))
        return check_final_state(RunOutcome.load(*self._world.outcome, model), fault_free=False)


async def run_disk_scenario(
    scenario: DiskScenario, loop: SimulatedLoop, trace: Trace, directory: Path, events: Counter[str]
) -> None:
    """Use a table or train a run through the scenario's faults; ``events`` counts the restores."""
    kind = {"table": _Table, "detached run": _DetachedRun}.get(scenario.subject, _Run)
    subject = kind(scenario, FaultyDisk(loop, trace), directory, events)
    subject.build(trace)
    with subject.observed():
        await subject.start()
        faults = asyncio.create_task(subject.inject())
        try:
            async with asyncio.timeout(SETTLE_TIMEOUT):
                await subject.use()
        finally:
            await cancel_and_wait(faults)
            await subject.shut_down()
    # A process that is killed while it exits has no chance to end its tasks.
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        await cancel_and_wait(task)

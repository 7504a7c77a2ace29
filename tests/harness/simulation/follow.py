"""Simulates a follow run under faults, with drivers that are killed or stopped, and rollbacks.

In the end, the model and the scores must be those of one pass over the good files that were not
excluded, whatever has happened in between. The numbers of the versions must never fall.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import numpy as np
from safetensors.numpy import load_file

from paramserver.checkpoint import (
    MODEL_FILE,
    MappedRows,
    RunLog,
    TensorFile,
    VersionReader,
    open_log,
)
from paramserver.cluster.messages import ProblemKind
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import StorageFailed, UserError
from paramserver.peer.peer import Peer
from paramserver.scheduler.run_document import FollowDocument, RunDocument
from paramserver.training import Driver, NewFile, Plan, Result, Verdict, drive
from paramserver.training.driver.rollback import read_answer, request_rollback
from tests.harness.simulation.cluster import RESTART_DELAY, Cluster, Member
from tests.harness.simulation.faults import Fault, inject
from tests.harness.simulation.file_arithmetic import (
    BATCH_SIZE,
    NAN_GRADIENT,
    NAN_SCORE,
    ROWS,
    expected_model,
)
from tests.harness.simulation.loop import InvariantViolation, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.scenario import RECOVERY_TIMEOUT, WEIGHTED_KINDS, draw_hosts
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import MAX_RESTARTS, ArithmeticTask

RUN_TIMEOUT = 600.0
UNUSUAL_EXAMPLES = (BATCH_SIZE + 2, 2 * BATCH_SIZE + 4, 3 * BATCH_SIZE + 1)
"""The feed holds back the files of these sizes, once they are scored."""
OWN_FAULTS = ("kill driver", "stop driver", "rollback", "rollback", "feed outage")


@dataclass(frozen=True, slots=True)
class FollowScenario:
    """A cluster, its run, the number and size of each file, and the faults by the file they follow."""

    spec: TableRunSpec
    members: tuple[tuple[bool, bool], ...]
    replicas: int
    hosts: str
    files: tuple[tuple[int, int], ...]
    faults: tuple[tuple[int, Fault], ...]

    @classmethod
    def generate(cls, seed: int, *, rows: bool = False) -> FollowScenario:
        """Return the scenario of a seed; with ``rows``, its run always has a sparse table."""
        rng = Random(f"{seed} follow")
        sgd = {"name": "sgd", "learning_rate": 1.0}
        members = ((True, True),) * rng.randint(1, 3) + ((False, True),) * (rng.random() < 0.3)
        sparse = {"ids": {"dim": 1, "optimizer": sgd, "init_scale": 0.0}}
        table = {
            "size": 512,
            "consistency": "bsp",
            "microbatches": rng.randint(1, 3),
            "optimizer": sgd,
            "min_slice_bytes": MIN_SLICE_BYTES,
            "rows": sparse if rng.random() < 0.5 or rows else {},
            "row_slices": 2,
        }
        spec = TableRunSpec(
            name="run",
            min_in_use=1024,
            follows=True,
            table=TableSpec.model_validate(table),
            batch_size=BATCH_SIZE,
            examples=2 * BATCH_SIZE,
            epochs=rng.randint(1, 2),
            validation_examples=rng.choice((0, 4)),
            test_examples=rng.choice((0, 4)),
            timeout=2.0,
            recovery_timeout=RECOVERY_TIMEOUT,
        )
        files = tuple(
            (number + rng.choice((NAN_GRADIENT, NAN_SCORE)), 3 * BATCH_SIZE)
            if rng.random() < 0.07
            else (number, BATCH_SIZE * rng.randrange(5) + rng.choice((1, 2, 4, 8)))
            for number in range(1, rng.randint(5, 8))
        )
        names = ["host", *(f"peer-{index}" for index in range(len(members)))]
        faults = []
        for _ in range(rng.randint(1, 5)):
            kind = rng.choice(rng.choice((OWN_FAULTS, WEIGHTED_KINDS)))
            seconds = rng.choice((0.2, 1.0, 4.0))
            target, other = rng.sample(names, 2)
            fault = Fault(kind, rng.uniform(0.0, 0.6), seconds, target, other)
            faults.append((rng.randrange(len(files)), fault))
        hosts = draw_hosts(rng, len(members))
        return cls(spec, members, rng.choice((1, 2, 2)), hosts, files, tuple(sorted(faults)))

    def __str__(self) -> str:
        faults = "; ".join(f"after file {file}, {fault}" for file, fault in self.faults)
        kind = "sparse" if self.spec.table.rows else "dense"
        return (
            f"{kind}, {len(self.members)} peers, {self.replicas} replicas, {self.files}: {faults}"
        )


class MemoryFeed:
    """A `Feed` whose file log outlives the drivers.

    Attributes:
        files: The files that have arrived.
        reached: The greatest position that a driver has come to.
        held: The names of the files that were held back.
        is_down: True during an outage.
    """

    start = 0
    poll_interval = 0.2

    def __init__(self) -> None:
        self.files: list[NewFile] = []
        self.reached = 0
        self.is_down = False
        self._excluded: set[str] = set()
        self.held: set[str] = set()
        self._bad: list[NewFile] = []

    def next_file(self, after: int) -> NewFile | None:
        """See `Feed.next_file`."""
        if self.is_down:
            raise StorageFailed("the files are unreachable")
        for file in self.files[after:]:
            self.reached = max(self.reached, file.position)
            if file.name not in self._excluded | self.held and file not in self._bad:
                return file
        return None

    def judge(self, file: NewFile, payloads: Sequence[bytes]) -> Verdict:
        """Hold a file back, or return a metric that is not finite, which must be left out."""
        if self.is_down:
            raise StorageFailed("the file log is unreachable")
        if file.examples in UNUSUAL_EXAMPLES:
            self.held.add(file.name)
            return Verdict({}, "it is unusual")
        return Verdict({"auc": np.nan})

    def quarantine(self, file: NewFile, reason: str) -> None:
        """See `Feed.quarantine`."""
        self._bad.append(file)

    def quarantined(self) -> tuple[int, str | None]:
        """See `Feed.quarantined`."""
        return len(self._bad), self._bad[-1].name if self._bad else None

    def skipped_rows(self) -> int:
        """See `Feed.skipped_rows`."""
        return 0

    def warnings(self) -> dict[ProblemKind, str]:
        """See `Feed.warnings`."""
        return {}

    def rewind(self, position: int, exclude: Sequence[str]) -> None:
        """See `Feed.rewind`. During an outage, it fails halfway."""
        self._excluded.update(exclude)
        if self.is_down:
            raise StorageFailed("the file log is unreachable")
        self._bad = [file for file in self._bad if file.position <= position]


class FollowedRun:
    """A follow run in ``output``, whose driver is restarted as by a service manager.

    Attributes:
        state: The latest state that the current driver has received.
        excluded: The files that a rollback has excluded, as far as its requester was told.
    """

    def __init__(
        self, spec: TableRunSpec, cluster: Cluster, output: Path, events: Counter[str]
    ) -> None:
        self._spec = spec
        self._cluster = cluster
        self._output = output
        self._events = events
        self.feed = MemoryFeed()
        self.excluded = set[str]()
        self.state: RunDocument | None = None
        self._process: Member | None = None
        self._driver: Driver | None = None
        self._requesting = asyncio.Lock()
        self._seen = 0
        self._is_over = False

    async def supervise(self) -> None:
        """Run one driver after another, until `finish`."""
        for number in itertools.count():
            self._process = Member(self._cluster, f"driver-{number}", shard=False, worker=False)
            error = await self._process.run_once(self._drive)
            self._process = self._driver = self.state = None
            self._cluster.record(f"the driver has ended: {error is not None}")
            self._events["driver errors"] += error not in (None, "killed")
            if self._is_over and error is None:
                return
            await asyncio.sleep(RESTART_DELAY)

    async def _drive(self, peer: Peer) -> None:
        spec = self._spec
        output = self._output
        plan = Plan(ArithmeticTask(spec, output), spec.name, 0.2, 2, keep_versions=4, keep_days=0)
        plan = replace(plan, log=RunLog(open_log(output)), feed=self.feed)
        plan = replace(plan, resume=plan.latest_resume())
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        driver = Driver(plan, spec, peer, output, self._receive)
        result = Result(spec.name, "simulation")
        await drive(driver, result, self._begin_attempt, restarts=MAX_RESTARTS)
        if result.status != "stopped":
            self._cluster.fabric.loop.violations.append(f"the run {result.status}: {result.error}")

    def _begin_attempt(self, driver: Driver) -> None:
        self._driver = driver
        self.state = None
        if self._is_over:
            driver.stop("simulation")

    def _receive(self, state: RunDocument) -> None:
        self.state = state
        if numbers := [event["version"] for event in state["events"] if event["kind"] == "version"]:
            if numbers[-1] < self._seen:
                raise InvariantViolation(f"version {numbers[-1]} came after {self._seen}")
            self._seen = numbers[-1]

    async def disturb(self, after: int, fault: Fault) -> None:
        """Inject a fault once the run has reached the file at the position ``after``."""
        while self.feed.reached < after:
            await asyncio.sleep(0.05)
        if fault.kind not in OWN_FAULTS:
            await inject(self._cluster, fault)
            return
        await asyncio.sleep(fault.at)
        self._cluster.record(f"fault: {fault.kind}")
        if fault.kind == "kill driver" and self._process is not None and not self._process.down:
            self._process.crash(silently=fault.seconds > 1)
        elif fault.kind == "stop driver" and self._driver is not None:
            self._driver.stop("simulation")
        elif fault.kind == "feed outage":
            self.feed.is_down = True
            await asyncio.sleep(fault.seconds)
            self.feed.is_down = False
        elif fault.kind == "rollback":
            async with self._requesting:
                await self._roll_back(Random(fault.at))

    async def _roll_back(self, rng: Random) -> None:
        if not (listed := VersionReader(self._output).list()):
            return
        target = rng.choice(listed).version
        directory = open_log(self._output).directory
        exclude = [
            file.name for file in self.feed.files[target.position :][:2] if rng.random() < 0.6
        ]
        request = request_rollback(directory, target.number, exclude)
        try:
            while (version := read_answer(directory, request)) is None:
                await asyncio.sleep(0.1)
        except UserError:  # the version was undone or collected
            self._events["refused rollbacks"] += 1
            return
        if version <= listed[0].version.number:
            raise InvariantViolation(f"a rollback has reused version {version}")
        self._events["rollbacks"] += 1
        self.excluded.update(exclude)

    async def finish(self) -> FollowDocument:
        """Wait until the last file is learned, stop the run, and return its status."""
        while True:
            follow = self.state["follow"] if self.state else None
            learned = [score["file"] for score in follow["scores"]] if follow else []
            if follow and self._driver and self.feed.files[-1].name in learned:
                self._is_over = True
                self._driver.stop("simulation")
                return follow
            await asyncio.sleep(0.2)


async def run_follow_scenario(
    scenario: FollowScenario,
    loop: SimulatedLoop,
    trace: Trace,
    directory: Path,
    events: Counter[str],
) -> None:
    """Let the files arrive, inject the faults, and check the model that a stop leaves."""
    spec = scenario.spec
    cluster = Cluster(
        Fabric(loop, trace),
        scenario.members,
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=0.05,
        replicas=scenario.replicas,
        hosts=scenario.hosts,
    )
    cluster.fabric.slow = loop.random.choice((0.0, 0.02))
    cluster.host.start()
    await cluster.host.running()
    cluster.first_map = cluster.tree.get(f"{cluster.base}/map")[0]
    for member in cluster.members:
        member.start()
    run = FollowedRun(spec, cluster, directory, events)
    files = [*scenario.files, (99, 1)]
    supervising = asyncio.create_task(run.supervise())
    async with asyncio.timeout(RUN_TIMEOUT):
        faults = asyncio.gather(*itertools.starmap(run.disturb, scenario.faults))
        for position, (number, examples) in enumerate(files, 1):
            await asyncio.sleep(loop.random.choice((0.0, 0.0, 1.0)))
            if position == len(files):  # no rollback can exclude this file, so it marks the end
                await faults
            run.feed.files.append(NewFile(position, str(number), str(number), examples))
        status = await run.finish()
        await supervising
    events["quarantined files"] += status["quarantined"]
    good = [file for file in files if file[0] < NAN_GRADIENT and str(file[0]) not in run.excluded]
    good = [file for file in good if file[1] not in UNUSUAL_EXAMPLES]
    events["held files"] += len(run.feed.held)
    _check_model(spec, good, status, directory / MODEL_FILE)
    for member in (*cluster.members, cluster.host):
        await member.leave()


def _check_model(
    spec: TableRunSpec, files: Sequence[tuple[int, int]], status: FollowDocument, model: Path
) -> None:
    weights, rows, losses = expected_model(spec, files)
    held = [(one["file"], one["version"]) for one in status["scores"] if one["held"]]
    if len(set(held)) < len(held):
        raise InvariantViolation(f"a held file is listed twice: {held}")
    learned = [one for one in status["scores"] if not one["held"]]
    scores = [(int(one["file"]), one["examples"], one["metrics"]) for one in learned]
    expected = [(*file, {"loss": loss}) for file, loss in zip(files, losses, strict=True)]
    if scores != expected:
        raise InvariantViolation(f"the scores are {scores}, not {expected}")
    if not np.array_equal(load_file(model)["weights"], weights):
        raise InvariantViolation(f"the weights are not those of the files {files}")
    for name in spec.table.rows:
        if not np.array_equal(
            MappedRows.open(TensorFile(model))[name].lookup(np.arange(ROWS)), rows
        ):
            raise InvariantViolation(f"the rows are not those of the files {files}")

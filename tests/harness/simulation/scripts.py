"""Simulates the run of a script, whose workers are coroutines around real replicas.

Each collective has arrays of three kinds. Integer gradients depend on the script's state, and their
total is known exactly. Large and small floats reveal the order of the additions. Noise differs each
time that a part is computed, like dropout with an unseeded generator; the replicas add its total to
their state, and compare that state in the next collective. In some runs, each step also has a
compressed collective, whose total they compare in the same way.

Some newcomers start with wrong weights, which they notice before their first step. If such a worker
ever became the source of a state, the final weights would show it.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import zlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import MODEL_FILE, STATE_FILE, open_log
from paramserver.config.spec.reduction import children
from paramserver.config.spec.run import ScriptRunSpec
from paramserver.errors import RunEnded, TryAgain, Unreachable, UserError
from paramserver.peer.peer import Peer
from paramserver.scheduler.messages import Place
from paramserver.scheduler.run_document import RunDocument
from paramserver.training.driver.plan import ScriptPlan
from paramserver.training.driver.restarts import drive
from paramserver.training.driver.script_driver import ScriptDriver
from paramserver.training.replica.interface import SavedState, StepSummary, Total
from paramserver.training.replica.layout import layout_of
from paramserver.training.replica.replica import ScriptReplica
from paramserver.training.replica.role import ScriptRole
from paramserver.training.result import Result
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.faults import Fault, inject
from tests.harness.simulation.loop import InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.script_scenario import EXAMPLES, STEPS_PER_EPOCH, ScriptScenario
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import MAX_RESTARTS

RUN_TIMEOUT = 200.0


@dataclass(slots=True)
class State:
    """A script's state: a hash of all exact totals, one of all noise, and its last boundary."""

    step: int = 0
    weights: int = 0
    noise: int = 0
    place: Place = "prepare"


def sizes_of(seed: int, step: int) -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the sizes of the integers, an unused array, floats, noise and a rare array."""
    rng = Random(seed * 1000 + step)
    for _ in range(rng.choice((1, 1, 2))):
        yield rng.choice((1, 7, 40)), rng.choice((0, 0, 30)), 5, rng.choice((1, 20)), 9


def integers(weights: int, examples: Span, size: int) -> Floats:
    """Return the exact gradient of some examples."""
    grid = np.arange(examples.start + 1, examples.stop + 1)[:, None] * np.arange(1, size + 1)
    return np.asarray(((grid + weights) % 251).sum(0), np.float32)


def floats(parts: Span) -> Floats:
    """Return the sum of some parts' floats, which is different in any other order."""
    if len(parts) == 1:
        return np.roll(np.array([1e8, 1, -1e8, 3, 0.1], np.float32), parts.start)
    left, right = children(parts)
    return floats(left) + floats(right)


def expected_weights(seed: int, steps: int) -> int:
    """Return the weights that one undisturbed process would reach."""
    weights = 0
    for step in range(steps):
        for sizes in sizes_of(seed, step):
            weights = zlib.crc32(integers(weights, Span(0, EXAMPLES), sizes[0]).tobytes(), weights)
    return weights


class CopyingTask:
    """The `ReplicaTask` of a scenario, whose model file is a copy of its state."""

    def __init__(self, spec: ScriptRunSpec) -> None:
        self._spec = spec

    def spec(self, name: str, workers: int, microbatches: int | None) -> ScriptRunSpec:
        return self._spec

    def export_model(self, state: Path, path: Path) -> None:
        shutil.copyfile(state, path)


class Store:
    """The `StateStore` of one attempt, which calls the driver directly after a delay."""

    def __init__(self, run: ScriptRun, spec: ScriptRunSpec) -> None:
        self._run, self._attempt, self._process = run, spec.attempt, run.loop.running()

    async def _reach_driver(self) -> ScriptDriver:
        run = self._run
        await asyncio.sleep(run.loop.random.uniform(0.0, 0.1))
        if (self._process.name, "host") in run.cluster.fabric.silent:
            raise Unreachable("the driver is unreachable")
        if run.driver is None or run.driver.spec.attempt != self._attempt:
            raise TryAgain("the attempt has ended")
        return run.driver

    async def publish(self, state: SavedState) -> None:
        """Keep a state for joiners, and let the driver commit it."""
        run, driver = self._run, await self._reach_driver()
        if state.generation is not None:
            run.published[self._attempt, state.generation] = state.file
        if state.checkpoint:
            if json.loads(state.file.read_text())["place"] == "epoch_start":
                run.loop.violations.append("a checkpoint was saved at the start of an epoch")
            context = run.cluster.host.process.context.copy()
            task = run.loop.create_task(
                driver.commit_state(state.file, state.step, state.outcome), context=context
            )
            run.commits.append(task)
            await asyncio.shield(task)

    async def fetch(self, generation: int | None) -> Path | None:
        """Return a published state, or that of the attempt's checkpoint."""
        resume = (await self._reach_driver()).plan.resume
        if generation is not None:
            self._run.events["joins"] += 1
            return self._run.published[self._attempt, generation]
        if resume is not None:
            self._run.events["resumes"] += 1
            resume.checkpoint.fetch(STATE_FILE, file := self._run.new_file())
            return file
        return None


class ScriptRun:
    """The driver and the script of a scenario.

    Attributes:
        state: The run's latest document.
        ends: How often the code has run that only the main worker runs at the script's end.
        errors: The `UserError` of each worker that has ended with one.
        expelled: The workers that a test expects to be evicted.
        closed: The steps after which a main worker has run an epoch's closing code.
    """

    def __init__(
        self, scenario: ScriptScenario, cluster: Cluster, directory: Path, events: Counter[str]
    ) -> None:
        self.scenario, self.cluster, self.events = scenario, cluster, events
        self.loop, self._directory = cluster.fabric.loop, directory
        self.driver: ScriptDriver | None = None
        self.state: RunDocument | None = None
        self.published: dict[tuple[int, int], Path] = {}
        self.commits: list[asyncio.Task[None]] = []
        self.faults: list[asyncio.Task[None]] = []
        self.errors: dict[str, str] = {}
        self.expelled: set[str] = set()
        self.closed: set[int] = set()
        self._is_deferred: dict[Process, bool] = {}  # what a restarted script inherits
        self._kills_main_in, self._rolls_back_in = scenario.kills_main_in, scenario.rolls_back_in
        self._rolled_back: int | None = None  # the attempt
        self.ends = self._files = 0
        self._kills_main = scenario.kills_last_main
        self._withheld: tuple[str, str] | None = None
        self._stops_after, self._interrupts = scenario.stops_after, scenario.interrupts

    def new_file(self) -> Path:
        """Return the path for a new state."""
        self._files += 1
        (folder := self._directory / f"state-{self._files}").mkdir()
        return folder / STATE_FILE

    def _receive(self, state: RunDocument) -> None:
        self.state = state
        if self.driver and self._stops_after is not None and state["steps"] >= self._stops_after:
            self._stops_after = None
            self.driver.stop("simulation")

    def _begin_attempt(self, driver: ScriptDriver) -> None:
        scenario = self.scenario
        # Like a launcher, do not wait for a worker that is not being replaced.
        if self.driver is not None and scenario.replaced_after > scenario.spec.recovery_timeout:
            driver.require_peers(workers=1, shards=scenario.spec.min_shards)
        self.driver = driver

    async def drive(self, peer: Peer) -> State:
        """Drive the run to its end, and resume it whenever it is stopped; return the final state."""
        given, output = self.scenario.spec, self._directory
        while True:
            plan = ScriptPlan(
                CopyingTask(given),
                given.name,
                0.3,
                keep_checkpoints=2,
                log=RunLog(open_log(output)),
            )
            plan = replace(plan, resume=plan.latest_resume())
            spec = plan.spec(workers=1, min_workers=given.min_workers, min_shards=given.min_shards)
            if self.driver is not None:  # the workers must not mistake it for an earlier attempt
                spec = spec.model_copy(update={"attempt": self.driver.spec.attempt + 1})
            result = Result(spec.name, "simulation")
            driver = ScriptDriver(plan, spec, peer, output, self._receive)
            try:
                await drive(driver, result, self._begin_attempt, restarts=MAX_RESTARTS)
            except TryAgain:
                if self.driver is None or not self.driver.stopping:
                    raise
                continue
            if result.status == "done":
                return State(**json.loads((output / MODEL_FILE).read_text()))
            if result.status != "stopped":
                raise InvariantViolation(f"the run has {result.status}: {result.error}")
            self.events["stops"] += 1

    async def work(self, role: ScriptRole) -> None:
        """Execute the script in a worker. Its process restarts after an error."""
        process, standing = self.loop.running(), role.standing
        standing.is_deferred = self._is_deferred.get(process, False)
        try:
            replica = await role.join(partial(Store, self))
            if standing.joined_at in self.scenario.spoiled:
                await self._fail_admission(replica)
                self.events[f"newcomers {standing.rejection}".replace("_", " ")] += 1
                if standing.rejection == "turned_away":  # much later, the user starts another
                    standing.is_deferred = False
                    await asyncio.sleep(10.0)
                raise TryAgain("not admitted")
            await self._script(replica)
        except RunEnded as end:
            if end.detail["status"] == "stopped":
                raise
        except UserError as error:
            if self.loop.running().name not in self.expelled:
                self.loop.violations.append(f"a script has failed: {error}")
            self.errors[self.loop.running().name] = str(error)
        finally:
            self._is_deferred[process] = standing.is_deferred

    async def _fail_admission(self, replica: ScriptReplica) -> None:
        """Start with wrong weights. Only a comparison with an older worker can reveal that."""
        if self.scenario.orphans_newcomer and not self.events["orphans"]:
            self.events["orphans"] += 1
            for peer in replica.members:
                if peer != replica.me:
                    self.crash(peer.name)
        try:
            await self._script(replica, is_spoiled=True)
        except UserError as error:
            await replica.withdraw(str(error), differs=True)

    async def _check_admission(self, replica: ScriptReplica, state: State) -> None:
        note = repr(state).encode()
        collective = replica.begin(f"admission in step {state.step}", 1, (), note)
        while not isinstance(total := await collective.next(), Total):
            collective.finish([b""], 0)
        if note != next(iter(total.workers.values())):
            raise UserError("the weights differ")

    async def _step(self, replica: ScriptReplica, state: State) -> None:
        attempt = replica.spec.attempt
        if state.step == self._rolls_back_in and self._rolled_back in (None, attempt):
            self.events["rollbacks"] += self._rolled_back is None
            self._rolled_back = attempt
            await replica.roll_back("the simulation rolls back")
        if state.step == self._kills_main_in and replica.is_main:
            self._kills_main_in = None
            self.crash(self.loop.running().name, seconds=self.scenario.replaced_after)
        if self.scenario.spoiled:
            await self._check_admission(replica, state)
        if replica.spec.compression is not None:
            await self._compressed(replica, state)
        for sizes in sizes_of(self.scenario.spec.seed, state.step):
            await self._collective(replica, state, sizes)
        replica.report_step(StepSummary(state.step, EXAMPLES, {"loss": 1.0}, 0.1))
        state.step += 1
        replica.confirm()

    async def _script(self, replica: ScriptReplica, *, is_spoiled: bool = False) -> None:
        state = State(**json.loads(replica.start.read_text())) if replica.start else State()
        steps = self.scenario.steps
        if is_spoiled and state.step < steps:
            state.weights ^= 1

        def save() -> Path:
            (file := self.new_file()).write_text(json.dumps(asdict(state)))
            return file

        async def pass_boundary(place: Place) -> None:
            state.place = place
            if await replica.boundary(checkpoint=state.step == steps, place=place):
                await replica.saved(save())

        replica.report_length(steps, steps // STEPS_PER_EPOCH)
        if replica.start is None:
            await pass_boundary("prepare")
        has_setup = replica.is_main or not self.scenario.main_setup
        if self.scenario.main_setup:
            replica.require_main_setup()
            self.events["successors"] += replica.is_main and replica.members[0] != replica.me
        while True:
            if replica.is_main and not has_setup:
                self.loop.violations.append(f"the main worker {replica.me} has skipped its set-up")
            if state.place == "loop_end":
                await self.before_closing(replica)
                replica.report_metrics({"val f1": 0.5})
                replica.report_epoch(state.step // STEPS_PER_EPOCH, {"loss": 1.0})
                if replica.is_main:
                    self.closed.add(state.step)
            if state.step == steps:
                break
            if state.place in ("prepare", "loop_end"):
                await pass_boundary("epoch_start")
            await self._step(replica, state)
            await pass_boundary("step" if state.step % STEPS_PER_EPOCH else "loop_end")
        if replica.is_main:
            if self._kills_main:
                self._kills_main = False
                self.crash(self.loop.running().name)
            await self._compute()
            self.ends += 1
        state.place = "step"  # whoever starts from this state skips the closing code
        await replica.end()
        await replica.saved(save())

    async def _compute(self, parts: float = 1) -> None:
        await asyncio.sleep(self.loop.running().work * parts * self.loop.random.uniform(0.4, 0.5))

    async def before_closing(self, replica: ScriptReplica) -> None:
        """Do nothing. Tests replace this method to disturb the code that closes an epoch."""

    async def before_collective(self, replica: ScriptReplica, state: State) -> str:
        """Return the label of a step's collectives. Tests replace this method to disturb a script."""
        return f"step {state.step}"

    async def _collective(
        self, replica: ScriptReplica, state: State, sizes: tuple[int, ...]
    ) -> None:
        label = await self.before_collective(replica, state)
        ends = [*accumulate(replica.merged or [1] * replica.microbatches, initial=0)]
        parts, rng, note = len(ends) - 1, self.loop.random, repr(state).encode()
        edges, own = [EXAMPLES * end // ends[-1] for end in ends], replica.share(parts)
        if state.step == self._interrupts and not replica.is_main:
            self._withhold()
        collective = replica.begin(label, parts, sizes, note)
        while not isinstance(total := await collective.next(), Total):
            examples = Span(edges[total.start], edges[total.stop])
            self.events["takeovers"] += total.start not in own
            await self._compute(half := (ends[total.stop] - ends[total.start]) / 2)
            collective.send(0, integers(state.weights, examples, sizes[0]))
            collective.send(3, np.full(sizes[3], rng.random(), np.float32))
            await self._compute(half)
            collective.send(2, floats(total))
            if total.stop == parts:
                collective.send(4, np.ones(sizes[4], np.float32))
            collective.finish(
                [b"%d" % i * 9 for i in range(total.start, total.stop)], len(examples)
            )
        exact, unused, ordered, noise, rare = total.arrays
        assert exact is not None and noise is not None  # noqa: PT018
        checks = {
            "state": set(total.workers.values()) == {note},
            "gradient": np.array_equal(exact, integers(state.weights, Span(0, EXAMPLES), sizes[0])),
            "unused array": unused is None or not unused.any(),
            "order of additions": ordered is not None and (ordered == floats(Span(0, parts))).all(),
            "rare array": rare is not None and (rare == 1).all(),
            "bytes": [*total.parts] == [b"%d" % i * 9 for i in range(parts)],
        }
        if wrong := [name for name, is_right in checks.items() if not is_right]:
            self.loop.violations.append(f"wrong {wrong[0]} in step {state.step}: {total.workers}")
        state.weights = zlib.crc32(exact.tobytes(), state.weights)
        state.noise = zlib.crc32(noise.tobytes(), state.noise)
        if self._withheld is not None:
            self._interrupt(*self._withheld, [*total.workers])

    async def _compressed(self, replica: ScriptReplica, state: State) -> None:
        """Add noisy ones. In every third step, they are huge instead, and one is infinite."""
        parts, overflows = replica.microbatches, state.step % 3 == 1
        if state.step == self._interrupts and not replica.is_main:
            self._withhold()
        collective = replica.begin(f"compressed step {state.step}", parts, (800,), stream="ones")
        while not isinstance(total := await collective.next(), Total):
            await self._compute(len(total) / 2)
            values = np.linspace(0.99, self.loop.random.uniform(1, 1.01), 800, dtype=np.float32)
            values *= len(total) * (1e6 if overflows else 1)
            values[0] = np.inf if overflows and total.start == 0 else values[0]
            collective.send(0, values)
            collective.finish([b""] * len(total), 0)
        (summed,), compression = total.arrays, replica.spec.compression
        assert summed is not None and compression is not None  # noqa: PT018
        error = np.abs(summed / parts - 1).max()
        limit = 100 if compression.codec == "top_k" else 0.5
        if not (summed[0] == np.inf if overflows else 0 < error < limit):
            self.loop.violations.append(
                f"a compressed total is off by {error} in step {state.step}"
            )
        state.noise = zlib.crc32(summed.tobytes(), state.noise)
        if self._withheld is not None:
            self._interrupt(*self._withheld, [*total.workers])

    def _withhold(self) -> None:
        """Hold back for a second what a shard sends to this worker."""
        cluster, me = self.cluster, self.loop.running().name
        if shards := [one.name for one in cluster.members if one.shard and one.name != me]:
            self._interrupts, self._withheld = None, (self.loop.random.choice(shards), me)
            cluster.fabric.silent.add(self._withheld)
            context = self.loop.default_process.context.copy()
            self.loop.call_later(1.0, cluster.fabric.heal, self._withheld, context=context)

    def _interrupt(self, shard: str, lacking: str, workers: list[str]) -> None:
        """Kill a shard whose totals one worker lacks, and perhaps a third worker."""
        cluster, me, self._withheld = self.cluster, self.loop.running().name, None
        self.events["interrupted totals"] += me != lacking
        cluster.fabric.cut(shard, lacking)
        third = [name for name in workers if name not in (me, lacking)][:1]
        for name in dict.fromkeys((shard, *third)):
            self.crash(name)

    def crash(self, name: str, at: float = 0.0, seconds: float | None = None) -> None:
        """Kill a peer in ``at`` seconds, and restart it ``seconds`` later."""
        fault = Fault("crash", at, seconds or self.loop.random.uniform(0.1, 2.0), name, name)
        context = self.loop.default_process.context.copy()
        self.faults.append(self.loop.create_task(inject(self.cluster, fault), context=context))


async def run_script_scenario(
    scenario: ScriptScenario,
    loop: SimulatedLoop,
    trace: Trace,
    directory: Path,
    events: Counter[str],
) -> ScriptRun:
    """Run a scenario's script while injecting its faults, and check the outcome."""
    spec, fabric = scenario.spec, Fabric(loop, trace)
    layout_of.cache_clear()  # it depends on `LIMITS`
    cluster = Cluster(
        fabric,
        scenario.members,
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=scenario.work,
        replicas=scenario.replicas,
        hosts=scenario.hosts,
    )
    run = ScriptRun(scenario, cluster, directory, events)
    cluster.script = run.work
    for member, speed in zip(cluster.members, scenario.speeds, strict=False):
        member.speed = speed
    cluster.host.start()
    peer = await cluster.host.running()
    cluster.first_map = cluster.tree.get(f"{cluster.base}/map")[0]
    late = {name: at for at, name in scenario.joins}
    timers = [loop.call_later(late.get(one.name, 0.0), one.start) for one in cluster.members]
    fabric.slow, fabric.lossy = scenario.slow, scenario.lossy
    training = loop.create_task(run.drive(peer), context=cluster.host.process.context.copy())
    run.faults += [asyncio.create_task(inject(cluster, fault)) for fault in scenario.faults]
    await asyncio.wait({training}, timeout=RUN_TIMEOUT)
    if not training.done():
        raise InvariantViolation(f"the run did not finish within {RUN_TIMEOUT:g} s")
    _check(run, training.result())
    fabric.lossy = 0.0
    for timer in timers:
        timer.cancel()
    for fault in run.faults:
        fault.cancel()
    await asyncio.gather(*run.faults, *run.commits, return_exceptions=True)
    await asyncio.sleep(0.05)
    for member in (*cluster.members, cluster.host):
        if member.starts:
            await member.leave()
    layout_of.cache_clear()
    return run


def _check(run: ScriptRun, final: State) -> None:
    scenario, state = run.scenario, run.state
    steps, expected = scenario.steps, expected_weights(scenario.spec.seed, scenario.steps)
    assert state is not None
    if (final.step, final.weights) != (steps, expected):
        raise InvariantViolation(f"the final state is {final}, but its weights must be {expected}")
    if not run.ends:
        raise InvariantViolation("no main worker has run the end of the script")
    counted = state["steps"], state["examples"], state["epochs"], state["validation"]["last"]
    last = {"epoch": steps // STEPS_PER_EPOCH, "steps": steps, "metrics": {"val_f1": 0.5}}
    if counted != (steps, steps * EXAMPLES, steps // STEPS_PER_EPOCH, last):
        raise InvariantViolation(f"the scheduler has counted {counted}")
    is_quiet = not (run.faults or scenario.lossy) and scenario.stops_after is None
    attempts = 1 if scenario.rolls_back_in is None else 2
    evicted = {name for name, why in state["eviction_causes"].items() if why != "not_admitted"}
    if is_quiet and (state["attempt"] != attempts or evicted - run.expelled):
        raise InvariantViolation(f"attempt {state['attempt']} has evicted {state['evicted']}")

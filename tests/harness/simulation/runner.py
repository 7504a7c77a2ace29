"""Runs the simulation of one seed."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import tempfile
import time
import traceback
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from paramserver.base.wording import suppress_echo
from paramserver.scheduler.run_document import RunDocument
from paramserver_kernels.codec import CodecRunner
from tests.harness.simulation.arithmetic import counts
from tests.harness.simulation.bursts import checked_bursts
from tests.harness.simulation.clocks import jumping_clocks
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.controls import Controls
from tests.harness.simulation.daemons.scenario import TakeoverScenario, run_takeover_scenario
from tests.harness.simulation.delta_cycles import CycleChecker
from tests.harness.simulation.delta_ledger import Ledger
from tests.harness.simulation.deltas import generate_deltas, late_snapshots, lost_plans
from tests.harness.simulation.detached import DetachedScenario, run_detached_scenario
from tests.harness.simulation.disk_faults import DiskScenario, run_disk_scenario
from tests.harness.simulation.durability import (
    DurableScenario,
    MemoryDirectory,
    run_durable_scenario,
)
from tests.harness.simulation.faults import TERMINATE, inject
from tests.harness.simulation.invariants import InvariantChecker, MapPollChecker, check_final_state
from tests.harness.simulation.loop import START_TIME, InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.lost_state import LostStateScenario, run_lost_state_scenario
from tests.harness.simulation.moves import Library
from tests.harness.simulation.neighbors import allotment_errors, train_neighbor
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.publishing import Publisher
from tests.harness.simulation.rejections import checked_rejections
from tests.harness.simulation.replays import ReplayChecker, check_deltas_stayed_compressed
from tests.harness.simulation.replicas import ReplicaChecker
from tests.harness.simulation.row_edits import RowEditScenario, run_row_edit_scenario
from tests.harness.simulation.rows import small_limits
from tests.harness.simulation.scenario import RECOVERY_TIMEOUT, Scenario, generate_scenario
from tests.harness.simulation.scripts.operating_system import simulated_system
from tests.harness.simulation.scripts.run import run_script_scenario
from tests.harness.simulation.scripts.scenario import ScriptScenario
from tests.harness.simulation.slow_network import ShadowChecker, generate_slow_network
from tests.harness.simulation.spares import chosen_spares, random_spares
from tests.harness.simulation.staging import StagingChecker
from tests.harness.simulation.takeovers import checked_takeovers
from tests.harness.simulation.tensors import TensorScenario, run_tensor_scenario
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun
from tests.harness.simulation.versioned import VersionedScenario, run_versioned_scenario

RUN_TIMEOUT = 150.0
"""Virtual seconds that a run may take, including faults."""
CLEANUP_TIMEOUT = 1.5 * RECOVERY_TIMEOUT
"""Virtual seconds allowed for removing a finished run; the map may be lost in the meantime."""
MAX_CANCEL_ROUNDS = 20
"""Attempts to cancel the remaining tasks of an aborted simulation."""
GC_INTERVAL = 50
"""Number of seeds between full garbage collections."""
TMPFS = Path("/dev/shm")


@dataclass(frozen=True, slots=True)
class SeedResult:
    """The result of one seed.

    Attributes:
        seed: The seed.
        scenario: A one-line description of the cluster, run and faults.
        digest: Hash of all traced events.
        seconds: Elapsed virtual time.
        callbacks: Number of event loop callbacks.
        cpu: Real CPU time in seconds.
        failure: The end of the traceback, or None if the seed passed.
        trace: The last traced events.
        events: How often the rare paths were taken, such as each way to replicate a step or a delta,
            or to end a restore.
    """

    seed: int
    scenario: str
    digest: str
    seconds: float
    callbacks: int
    cpu: float
    failure: str | None
    trace: tuple[str, ...]
    events: dict[str, int]


def simulate(
    seed: int,
    *,
    durable: bool = False,
    detached: bool = False,
    rows: bool = False,
    storage: bool = False,
    slow_network: bool = False,
    deltas: bool = False,
    faulty_disk: bool = False,
    scripts: bool = False,
    lost_state: bool = False,
    library: bool = False,
    takeover: bool = False,
) -> SeedResult:
    """Simulate a seed's run, or else its durable table or detached run, and check all invariants.

    With ``rows``, the run always has sparse tables, or the table is sparse. With ``storage``, the
    shards have one. With ``slow_network``, the run has compressed gradients. With ``faulty_disk``,
    a table or a run has its checkpoints on a disk that fails. With ``scripts``, the workers execute a
    script. With ``lost_state``, the coordinator restarts under a library's table. With ``library``,
    clients publish and pull versions, or with ``rows`` they set, delete and scan rows, or with
    ``durable`` they push and pull some tensors. With ``takeover``, daemons keep a run on its hosts.
    With ``deltas``, the run's workers push deltas in SSP or ASP.
    """
    if seed % GC_INTERVAL == 0:
        gc.collect()
    generate = DetachedScenario.generate if detached else generate_scenario
    scenario = (
        TensorScenario.generate(seed)
        if library and durable
        else DurableScenario.generate(seed, rows=rows)
        if durable
        else TakeoverScenario.generate(seed)
        if takeover
        else RowEditScenario.generate(seed)
        if library and rows
        else VersionedScenario.generate(seed)
        if library
        else LostStateScenario.generate(seed)
        if lost_state
        else ScriptScenario.generate(seed)
        if scripts
        else DiskScenario.generate(seed, rows=rows)
        if faulty_disk
        else generate_slow_network(seed)
        if slow_network
        else generate_deltas(seed)
        if deltas
        else generate(seed, rows=rows)
    )
    return simulate_scenario(scenario, seed, storage=storage)


def simulate_scenario(
    scenario: Scenario
    | DurableScenario
    | RowEditScenario
    | TensorScenario
    | VersionedScenario
    | DiskScenario
    | DetachedScenario
    | TakeoverScenario
    | ScriptScenario
    | LostStateScenario,
    seed: int,
    *,
    storage: bool = False,
) -> SeedResult:
    """Simulate a scenario with the interleaving of a seed; see `simulate`."""
    started = time.process_time()
    loop = SimulatedLoop(seed)
    trace = Trace()
    loop.set_exception_handler(lambda _, context: loop.violations.append(_describe_error(context)))
    random.seed(seed)  # for the backoff jitter
    names = random.Random(seed)  # for the IDs of drivers, which are part of their files' names
    failure = None
    ledger: Ledger | None = None
    events = Counter[str]()
    with (
        tempfile.TemporaryDirectory(dir=TMPFS if TMPFS.is_dir() else None) as directory,
        suppress_echo(),
        mock.patch("paramserver.shard.memory.MIN_POOLED_SIZE", 1),  # or no array would be reused
        mock.patch("secrets.token_hex", lambda size: names.randbytes(size).hex()),
        mock.patch("secrets.randbits", random.Random(f"{seed} incarnations").getrandbits),
        _capture_logs(loop, trace),
        small_limits(getattr(scenario, "limits", ())),
        jumping_clocks(loop, seed),
        checked_takeovers(loop.violations.append),
        checked_rejections(loop.violations.append),
        checked_bursts(loop.violations.append, events),
        ExitStack() as observers,
    ):
        if isinstance(scenario, Scenario) and scenario.spec.table.compression is not None:
            observers.enter_context(ShadowChecker(loop.violations.append, events).installed())
        if isinstance(scenario, Scenario) and scenario.spec.has_async_deltas:
            ledger = Ledger(scenario.spec, loop.violations.append, events)
            cycles = CycleChecker(scenario.spec, loop.violations.append, events)
            observers.enter_context(ledger.installed())
            observers.enter_context(cycles.installed())
            observers.enter_context(late_snapshots(seed))
            observers.enter_context(lost_plans(seed))
            uses_cpu = not scenario.has_gpus
            observers.enter_context(mock.patch.object(CodecRunner, "uses_cpu", uses_cpu))
        if isinstance(scenario, ScriptScenario):
            observers.enter_context(simulated_system(loop, Path(directory)))
            if scenario.spares:  # which the policy would recall
                policy = "paramserver.scheduler.machine.script.review.review_spares"
                observers.enter_context(mock.patch(policy))
        if isinstance(scenario, Scenario) and scenario.switches:
            min_hosts = 2 if scenario.keeps_a_replica and scenario.faults else 1
            observers.enter_context(chosen_spares(random_spares(seed, min_hosts, events)))
        observers.enter_context(ReplayChecker(seed, loop.violations.append, events).installed())
        observers.enter_context(StagingChecker(loop.violations.append, events).installed())
        try:
            loop.run_until_complete(
                run_durable_scenario(scenario, loop, trace)
                if isinstance(scenario, DurableScenario)
                else run_row_edit_scenario(scenario, loop, trace, events)
                if isinstance(scenario, RowEditScenario)
                else run_tensor_scenario(scenario, loop, trace, events)
                if isinstance(scenario, TensorScenario)
                else run_versioned_scenario(scenario, loop, trace, events)
                if isinstance(scenario, VersionedScenario)
                else run_lost_state_scenario(scenario, loop, trace, events)
                if isinstance(scenario, LostStateScenario)
                else run_disk_scenario(scenario, loop, trace, Path(directory), events)
                if isinstance(scenario, DiskScenario)
                else run_script_scenario(scenario, loop, trace, Path(directory), events)
                if isinstance(scenario, ScriptScenario)
                else run_takeover_scenario(scenario, loop, trace, Path(directory), events)
                if isinstance(scenario, TakeoverScenario)
                else run_detached_scenario(scenario, loop, trace, Path(directory))
                if isinstance(scenario, DetachedScenario)
                else _run_scenario(scenario, loop, trace, Path(directory), ledger, storage=storage)
            )
            if isinstance(scenario, Scenario):
                check_deltas_stayed_compressed(scenario, events)
            pending = [task for task in asyncio.all_tasks(loop) if not task.done()]
            gc.collect(0)  # reports task exceptions that were never retrieved
            if pending or loop.violations:
                raise InvariantViolation(
                    loop.violations[0] if loop.violations else f"leaked tasks: {pending}"
                )
        except Exception as error:
            failure = "".join(traceback.format_exception(error)[-3:]).strip()
            unwind(loop)
    loop.close()
    return SeedResult(
        seed,
        str(scenario),
        trace.digest,
        loop.time() - START_TIME,
        loop.callbacks,
        time.process_time() - started,
        failure,
        tuple(trace.last),
        dict(events),
    )


def unwind(loop: SimulatedLoop) -> None:
    """Cancel the remaining tasks of an aborted simulation."""

    async def cancel_all() -> None:
        for process in tuple(loop.frozen):
            loop.thaw(process)
        current = asyncio.current_task()
        for _ in range(MAX_CANCEL_ROUNDS):
            pending = {task for task in asyncio.all_tasks() if task is not current}
            if not pending:
                return
            for task in pending:
                task.cancel()
            await asyncio.wait(pending, timeout=1.0)

    loop.violations = deque(maxlen=0)  # ignore errors during cleanup
    loop.max_callbacks += loop.callbacks  # a livelock has used up the first allowance
    loop.run_until_complete(cancel_all())


async def _run_scenario(
    scenario: Scenario,
    loop: SimulatedLoop,
    trace: Trace,
    directory: Path,
    ledger: Ledger | None,
    *,
    storage: bool,
) -> None:
    """Start the cluster, train while injecting faults, and shut down."""
    spec = scenario.spec
    fabric = Fabric(loop, trace)
    fabric.slow = scenario.slow
    fabric.bandwidth = scenario.bandwidth
    cluster = Cluster(
        fabric,
        scenario.members,
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=scenario.work,
        replicas=scenario.replicas,
        hosts=scenario.hosts,
        shard_memory=scenario.shard_memory,
    )
    # The library's table must not be restored where its checks expect it to be lost.
    if storage and (scenario.keeps_a_replica or not scenario.has_library):
        cluster.storage = MemoryDirectory()
    for member, speed in zip(cluster.members, scenario.speeds, strict=False):
        member.speed = speed
    checkers: list[InvariantChecker | MapPollChecker | ReplicaChecker] = [
        InvariantChecker(cluster, one, expects_repair=scenario.keeps_a_replica)
        for one in (spec, *(neighbor.spec for neighbor in scenario.neighbors))
    ]
    checkers += MapPollChecker(cluster), ReplicaChecker(cluster)

    def on_reply(client: Process, process: Process, request: object, reply: object) -> None:
        for checker in checkers:
            checker.on_reply(client, process, request, reply)

    fabric.on_reply = on_reply
    cluster.host.start()
    peer = await cluster.host.running()
    cluster.first_map = cluster.tree.get(f"{cluster.base}/map")[0]
    late = {name: at for at, name in scenario.joins}
    for member in cluster.members:
        if member.name in late:
            loop.call_later(late[member.name], member.start)
        else:
            member.start()
    fabric.lossy = scenario.lossy
    checkpoints = cluster.storage and cluster.storage.sub("run/checkpoints")
    driver = SimulatedRun(peer, spec, directory, scenario.checkpoint_interval, checkpoints)
    stops = scenario.stops_after or any(fault.kind == TERMINATE for fault in scenario.faults)
    training = loop.create_task(
        driver.run_to_the_end(scenario.stops_after) if stops else driver.run(),
        context=cluster.host.process.context.copy(),
    )
    peer.view.changes.subscribe(
        lambda: loop.violations.extend(allotment_errors(peer.view.map, scenario.neighbors))
    )
    others = [
        loop.create_task(
            train_neighbor(peer, neighbor, directory, keeps_a_replica=scenario.keeps_a_replica),
            context=cluster.host.process.context.copy(),
        )
        for neighbor in scenario.neighbors
    ]
    started = loop.time()
    chaos = [asyncio.create_task(inject(cluster, fault)) for fault in scenario.faults]
    controls = Controls(cluster, driver) if scenario.controlled else None
    if controls is not None:
        chaos.append(loop.create_task(controls.run(), context=cluster.host.process.context.copy()))
    library = None
    using = None
    if scenario.has_library:
        crashes = any(fault.kind == "crash" for fault in scenario.faults)
        library = (Publisher if scenario.publishes else Library)(
            cluster,
            keeps_a_replica=scenario.keeps_a_replica or not crashes,
            needs_backups=scenario.keeps_a_replica and crashes,
            sparse=bool(spec.table.rows),
        )
        context = cluster.host.process.context.copy()
        using = loop.create_task(library.run([*scenario.drains]), context=context)
    limit = RUN_TIMEOUT * (1 + len(others))
    _, unfinished = await asyncio.wait({training, *others}, timeout=limit)
    if unfinished:
        raise InvariantViolation(
            f"{[*peer.view.map.runs, *peer.view.map.queue]} did not finish within {limit:g} s: "
            f"{_describe_state(driver.state)}"
        )
    for other in others:
        other.result()
    outcome = training.result() if ledger is None else ledger.summed(training.result())
    applied = controls.check(outcome) if controls is not None else None
    check_final_state(outcome, fault_free=scenario.is_fault_free, applied=applied)
    is_exact = scenario.stops_after or (spec.has_async_deltas and scenario.is_graceful)
    if is_exact and (counts(spec, outcome.weights) != spec.epochs).any():
        raise InvariantViolation("examples were trained again, although nothing failed")
    if is_exact and spec.has_async_deltas and outcome.state["repeated_examples"]:
        raise InvariantViolation("examples were reported as repeated, although nothing failed")
    if scenario.keeps_a_replica and outcome.spec.attempt > 1 + bool(scenario.stops_after):
        raise InvariantViolation(
            f"attempt {outcome.spec.attempt - 1} was lost, although a replica survived"
        )
    if scenario.is_fault_free and loop.time() - started > scenario.max_duration:
        raise InvariantViolation(
            f"the run took {loop.time() - started:.1f} s (limit {scenario.max_duration:.1f} s)"
        )
    fabric.lossy = 0.0
    for fault in chaos:
        fault.cancel()
    await asyncio.gather(*chaos, return_exceptions=True)
    if library is not None and using is not None:
        library.finish()
        await using
    await _wait_for_cleanup(cluster)
    listeners = list(fabric.listeners.values())
    for member in cluster.members:
        await member.leave()
    await cluster.host.leave()
    held = {listener.process.name: listener.budget.held for listener in listeners}
    if any(held.values()):
        raise InvariantViolation(f"receive buffers were not released: {held}")


async def _wait_for_cleanup(cluster: Cluster) -> None:
    """Wait until all peers have dropped the run and its table."""
    async with asyncio.timeout(CLEANUP_TIMEOUT):
        while any(
            member.document is None
            or (status := member.document.status())["map"]["tables"]
            or status["run"]
            or status["queue"]
            for member in cluster.members
        ):
            await asyncio.sleep(0.1)


def _describe_state(state: RunDocument | None) -> str:
    if state is None:
        return "no state received"
    return "phase {phase}, epochs {epochs}, steps {steps}, waits for {waits_for}".format(**state)


def _describe_error(context: dict[str, Any]) -> str:
    error = context.get("exception")
    return f"{context['message']}: {error!r}"


@contextmanager
def _capture_logs(loop: SimulatedLoop, trace: Trace) -> Iterator[None]:
    """Add log records to the trace, and treat a logged exception as a violation."""

    class TraceHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            text = record.getMessage()
            if record.exc_info and record.exc_info[1] is not None:
                loop.violations.append(f"{text}: {record.exc_info[1]!r}")
            trace.last.append(f"{loop.time():.6f} {record.name}: {text}")

    root = logging.getLogger()
    handlers = root.handlers
    level = root.level
    root.handlers = [TraceHandler()]
    root.setLevel(logging.DEBUG)
    gc.disable()  # finalizers would run at nondeterministic times
    try:
        yield
    finally:
        gc.enable()
        root.handlers = handlers
        root.setLevel(level)

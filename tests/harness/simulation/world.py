"""One simulation: from its seed to its verdict."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import tempfile
import time
import traceback
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paramserver.base.wording import suppress_echo
from paramserver.wire.messages.run_document import RunDocument
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.driving import SimulatedRun
from tests.harness.simulation.faults import inflict
from tests.harness.simulation.invariants import Watch, check_ending
from tests.harness.simulation.loop import BEGINNING, Broken, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.scenario import RECOVERY_TIMEOUT, Scenario, scenario_of
from tests.harness.simulation.trace import Trace

PATIENCE = 150.0
"""Virtual seconds that a run may take, faults included."""
CLEARED_WITHIN = 1.5 * RECOVERY_TIMEOUT
"""Virtual seconds until nothing is left of a run that was withdrawn: its map may be lost meanwhile."""
UNWINDS = 20
"""Attempts to cancel what is left of a simulation that broke off."""
COLLECTED = 50
"""After so many seeds all that they have left in memory is collected."""
MEMORY = Path("/dev/shm")


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of one seed: ``fault`` says what broke, None if nothing did.

    ``digest`` is the hash of all events, ``trace`` has the last ones. The run took ``seconds`` of
    virtual time, and ``cpu`` of this machine's.
    """

    seed: int
    scenario: str
    digest: str
    seconds: float
    turns: int
    cpu: float
    failure: str | None
    trace: tuple[str, ...]


def simulate(seed: int) -> Verdict:
    """Play the scenario of a seed, and check all that must hold."""
    if seed % COLLECTED == 0:
        gc.collect()
    began = time.process_time()
    scenario, loop, trace = scenario_of(seed), SimulatedLoop(seed), Trace()
    loop.set_exception_handler(lambda _, context: loop.faults.append(_told(context)))
    random.seed(seed)  # for the pauses between attempts
    failure = None
    with (
        tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as folder,
        suppress_echo(),
        _errors_in(loop, trace),
    ):
        try:
            loop.run_until_complete(_play(scenario, loop, trace, Path(folder)))
            left = [task for task in asyncio.all_tasks(loop) if not task.done()]
            gc.collect(0)  # all that was made meanwhile: errors that nobody asked for are told
            if left or loop.faults:
                raise Broken(loop.faults[0] if loop.faults else f"tasks are left: {left}")
        except Exception as error:
            failure = "".join(traceback.format_exception(error)[-3:]).strip()
            unwind(loop)
    loop.close()
    return Verdict(
        seed,
        str(scenario),
        trace.digest,
        loop.time() - BEGINNING,
        loop.turns,
        time.process_time() - began,
        failure,
        tuple(trace.last),
    )


def unwind(loop: SimulatedLoop) -> None:
    """End the tasks of a simulation that broke off."""

    async def end() -> None:
        for process in tuple(loop.frozen):
            loop.thaw(process)
        mine = asyncio.current_task()
        for _ in range(UNWINDS):
            left = {task for task in asyncio.all_tasks() if task is not mine}
            if not left:
                return
            for task in left:
                task.cancel()
            await asyncio.wait(left, timeout=1.0)

    loop.faults = deque(maxlen=0)  # what breaks from now on is no news
    loop.run_until_complete(end())


async def _play(scenario: Scenario, loop: SimulatedLoop, trace: Trace, folder: Path) -> None:
    """Start the cluster, drive its run while faults happen, and end all."""
    spec = scenario.spec
    fabric = Fabric(loop, trace)
    fabric.slow = scenario.slow
    cluster = Cluster(
        fabric,
        scenario.members,
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=scenario.work,
        replicas=scenario.replicas,
    )
    watch = Watch(cluster, spec, expects_repair=scenario.keeps_a_copy)
    fabric.look = watch.look
    cluster.host.start()
    peer = await cluster.host.running()
    cluster.first_map = cluster.tree.get(f"{cluster.base}/map")[0]
    for member in cluster.members:
        member.start()
    fabric.lossy = scenario.lossy
    driver = SimulatedRun(peer, spec, folder, scenario.saves)
    driving = loop.create_task(driver.run(), context=cluster.host.process.context.copy())
    began = loop.time()
    chaos = [asyncio.create_task(inflict(cluster, fault)) for fault in scenario.faults]
    done, _ = await asyncio.wait({driving}, timeout=PATIENCE)
    if not done:
        raise Broken(f"the run has not ended within {PATIENCE:g} s: {_brief(driver.state)}")
    ending = driving.result()
    check_ending(ending, whole=scenario.is_calm)
    if scenario.keeps_a_copy and ending.spec.attempt > 1:
        raise Broken(f"attempt {ending.spec.attempt - 1} was lost, though all slices had a copy")
    if scenario.is_calm and loop.time() - began > scenario.lasts:
        raise Broken(f"the run took {loop.time() - began:.1f} s, {scenario.lasts:.1f} s at most")
    fabric.lossy = 0.0
    for fault in chaos:
        fault.cancel()
    await asyncio.gather(*chaos, return_exceptions=True)
    await _cleared(cluster)
    listeners = list(fabric.listeners.values())
    for member in cluster.members:
        await member.leave()
    await cluster.host.leave()
    held = {one.process.name: one.budget.held for one in listeners}
    if any(held.values()):
        raise Broken(f"memory of requests was not released: {held}")


async def _cleared(cluster: Cluster) -> None:
    """Wait until no peer knows of a run or a table any more."""
    async with asyncio.timeout(CLEARED_WITHIN):
        while any(
            one.document is None
            or (shown := one.document.status())["map"]["tables"]
            or shown["run"]
            for one in cluster.members
        ):
            await asyncio.sleep(0.1)


def _brief(state: RunDocument | None) -> str:
    if state is None:
        return "it has no state"
    return "phase {phase}, epochs {epochs}, steps {steps}, waits for {waits_for}".format(**state)


def _told(context: dict[str, Any]) -> str:
    error = context.get("exception")
    return f"{context['message']}: {error!r}"


@contextmanager
def _errors_in(loop: SimulatedLoop, trace: Trace) -> Iterator[None]:
    """Trace what peers log, and take an error that they did not foresee for a fault."""

    class Take(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            text = record.getMessage()
            if record.exc_info and record.exc_info[1] is not None:
                loop.faults.append(f"{text}: {record.exc_info[1]!r}")
            trace.last.append(f"{loop.time():.6f} {record.name}: {text}")

    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    root.handlers = [Take()]
    root.setLevel(logging.DEBUG)
    gc.disable()  # it would end forgotten objects at moments that no seed decides
    try:
        yield
    finally:
        gc.enable()
        root.handlers = handlers
        root.setLevel(level)

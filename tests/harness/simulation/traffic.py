"""Counts the frames and bytes of fault-free BSP steps, to compare them with the cost model."""

from __future__ import annotations

import asyncio
import logging
import random
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from paramserver.base.waiting import cancel_and_wait
from paramserver.base.wording import suppress_echo
from paramserver.config.spec.run import TableRunSpec
from paramserver.shard.messages import PushSums
from tests.harness.simulation import arithmetic
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.cost_model import Setup
from tests.harness.simulation.formulas import Cost, total
from tests.harness.simulation.loop import MAX_CALLBACKS, InvariantViolation, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun

TOLERANCE = 0.1
SMALL_SETUPS = (
    Setup(workers=2, shards=2, replicas=2, microbatches=2, optimizer="adam", colocated=True),
    Setup(workers=3, shards=2, replicas=2, microbatches=9, optimizer="adam"),
    Setup(workers=4, shards=4, replicas=3, microbatches=16),
    Setup(workers=16, shards=3, replicas=2, microbatches=16, min_slice_bytes=None),
    Setup(workers=2, shards=1, replicas=1, microbatches=2),
    Setup(workers=4, shards=4, replicas=2, microbatches=4, optimizer="adam", colocated=True),
    Setup(workers=4, shards=4, replicas=3, microbatches=4, optimizer="adam", colocated=True),
    Setup(workers=2, shards=2, replicas=2, microbatches=2, colocated=True, codec="int8"),
    Setup(workers=4, shards=4, replicas=2, microbatches=4, colocated=True, codec="int8"),
    Setup(workers=4, shards=4, replicas=3, microbatches=4, colocated=True, codec="int8"),
    Setup(workers=2, shards=2, replicas=2, microbatches=2, codec="int8"),
)
LARGE_SETUPS = (
    Setup(workers=32, shards=16, replicas=2, microbatches=96, optimizer="adam"),
    Setup(workers=128, shards=4, replicas=3, microbatches=128),
    Setup(workers=512, shards=2, replicas=2, microbatches=512),
)
WARMUP_STEPS = 8
STEPS = 20
STEP_SECONDS = 0.25
"""The compute time of a step, to which the simulated network adds a few milliseconds."""
TIMEOUT = 120.0
"""Virtual seconds for starting the cluster and training."""
COMPONENTS = {
    "PushSums": "Gradients and weights",
    "StageSums": "Gradients and weights",
    "PullBackup": "Gradients and weights",
    "Pull": "Gradients and weights",
    "ReplicateSlices": "Slice replication",
    "Report": "Reports",
    "Heartbeat": "Heartbeats",
    "ReplicateCommands": "Scheduler replication",
    "AwaitDirective": "Driver",
}
"""The model's component of each request. All other requests count as `OTHER`."""
OTHER = "Membership"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The measured and the predicted cost per step, by component."""

    measured: dict[str, Cost]
    predicted: dict[str, Cost]

    @property
    def error(self) -> float:
        """The larger relative error of the total frames and the total bytes."""
        pairs = zip(total(self.measured), total(self.predicted), strict=True)
        return max(abs(measured / predicted - 1) for measured, predicted in pairs)

    def __str__(self) -> str:
        rows = [(t, self.measured.get(t, Cost(0, 0)), cost) for t, cost in self.predicted.items()]
        lines = [f"{'per step':22}{'frames':>10}{'model':>10}{'bytes':>14}{'model':>14}"]
        for component, ours, model in [
            *rows,
            ("Total", total(self.measured), total(self.predicted)),
        ]:
            lines.append(
                f"{component:22}{ours.frames:10,.1f}{model.frames:10,.1f}"
                f"{ours.bytes:14,.0f}{model.bytes:14,.0f}"
            )
        return "\n".join(lines)


class FastShardsLoop(SimulatedLoop):
    """A loop on which a shard's updates do not take the compute time of the worker in its process."""

    def run_in_executor(self, executor: Any, *call: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        is_applier = getattr(executor, "name", None) == "applier"
        return super().run_in_executor(None if is_applier else executor, *call)


def compare(setup: Setup) -> Comparison:
    """Train with real peers in the simulator, and compare their traffic with the model.

    Raises:
        InvariantViolation: The run ended or stalled.
    """
    measured, seconds = run_measurement(partial(_measure, setup), setup.workers)
    return Comparison(measured, setup.predict(seconds))


def run_measurement[T](measure: Callable[[SimulatedLoop, Path], Awaitable[T]], workers: int) -> T:
    """Call ``measure`` on a new loop for this many equal ``workers``, with a run directory."""
    loop = FastShardsLoop(0)
    loop.max_callbacks = MAX_CALLBACKS + 1000 * workers**2  # each peer reads every member
    random.seed(0)
    equal_workers = mock.patch.object(arithmetic, "MAX_PAUSE", 0.0)
    with tempfile.TemporaryDirectory() as directory, suppress_echo(), equal_workers:
        try:
            return loop.run_until_complete(measure(loop, Path(directory)))
        finally:
            logging.disable()  # canceled handlers log errors
            unwind(loop)
            logging.disable(logging.NOTSET)
            loop.close()


async def _measure(
    setup: Setup, loop: SimulatedLoop, directory: Path
) -> tuple[dict[str, Cost], float]:
    """Return the mean cost of a step by component, and its mean duration in seconds."""
    batch_size = 1 << (setup.microbatches - 1).bit_length()
    while batch_size % setup.microbatches and batch_size < 64 * setup.microbatches:
        batch_size *= 2  # the arithmetic needs a power of two, and the model equal microbatches
    spec = TableRunSpec(
        name="run",
        min_in_use=1024,
        table=setup.table,
        batch_size=min(batch_size, setup.size),
        examples=setup.size,
        epochs=1000,
        min_workers=setup.workers,
        min_shards=setup.shards,
    )
    fabric = Fabric(loop, Trace())
    cluster = Cluster(
        fabric,
        setup.roles,
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=0.001,
        replicas=setup.replicas,
        hosts=[f"host-{index}" for index in range(len(setup.roles))],
    )
    cluster.host.start()
    host = await cluster.host.running()
    for member in cluster.members:
        member.start()
        if member.worker:
            seconds = STEP_SECONDS * setup.workers / setup.microbatches
            member.process.min_work = member.process.work = seconds
    steps: asyncio.Queue[int] = asyncio.Queue()
    fabric.request_hooks.append(
        lambda r: steps.put_nowait(r.step) if isinstance(r, PushSums) else None
    )

    async def first_push_of(step: int) -> float:
        while await steps.get() < step:
            pass
        return loop.time()

    run = SimulatedRun(host, spec, directory, interval=TIMEOUT)
    training = loop.create_task(run.run(), context=cluster.host.process.context.copy())
    try:
        async with asyncio.timeout(TIMEOUT):
            start = await first_push_of(WARMUP_STEPS)
            fabric.traffic.clear()
            end = await first_push_of(WARMUP_STEPS + STEPS)
    except TimeoutError:
        raise InvariantViolation(f"the run stalled: {training}, {run.state}") from None
    fabric.traffic.pop("BytesRequest", None)  # the first measurement of the links is no step's cost
    costs: dict[str, Cost] = {}
    for request, traffic in fabric.traffic.items():
        frames, size = costs.get(component := COMPONENTS.get(request, OTHER), (0, 0))
        if request != "StageSums":  # the model counts the staged bytes, but not their frames
            frames += traffic.frames / STEPS
        costs[component] = Cost(frames, size + traffic.bytes / STEPS)
    await cancel_and_wait(training)
    return costs, (end - start) / STEPS

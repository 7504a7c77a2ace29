"""A BSP run in virtual time: the real scheduler and worker loops, on fake devices and shards."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.base.waiting import cancel_and_wait
from paramserver.client.steps import PartialSum, StepOutcome
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map_view import MapView
from paramserver.config import Rows
from paramserver.config.spec.run import TableRunSpec
from paramserver.errors import StepNotOpen
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from paramserver.scheduler.messages import (
    AwaitStep,
    Calibrate,
    Finished,
    InitWeights,
    SolverStepDone,
    StepPlan,
)
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.scheduler.serving.service import SchedulerService
from paramserver.training.task import MicrobatchInfo, StepResult
from paramserver.worker.bsp.trainer import BspTrainer
from paramserver.worker.compute_thread import Measured
from paramserver.worker.reporter import Reporter
from tests.harness.virtual_time import VirtualLoop, virtual_loop

ME = Identity("cluster", "scheduler", 1)
LIMIT = 300.0
"""Virtual seconds after which a run counts as hung."""


class Push(NamedTuple):
    """A push as the shards saw it."""

    step: int
    subtrees: list[Span]
    early: bool


@dataclass
class Weights:
    """Stands in for a `PulledTable`."""

    weights = None

    step: int = -1
    committed: int = 0

    def is_at_step(self, step: int) -> bool:
        return self.step == step


@dataclass
class Shards:
    """Stands in for a `TableClient` whose shards take no time.

    Attributes:
        ends: Seconds from the start of the run to the commit of each step.
        undo: A step that a failover undoes once, right after its early replies.
    """

    crosses_hosts = shares_sums = False
    router = SimpleNamespace(entry=SimpleNamespace(chain_version=1), unless=lambda _, work: work)

    undo: int | None = None
    pushes: list[Push] = field(default_factory=list)
    ends: list[float] = field(default_factory=list)
    _origin: float = field(default_factory=lambda: virtual_loop().time())
    _held: set[int] = field(default_factory=set)
    _changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def push_sums(
        self,
        sums: Sequence[PartialSum],
        *,
        step: int,
        microbatches: int,
        into: Weights | None,
        early: bool,
        learning_rate: float | None,
        overlapped: None,
    ) -> StepOutcome:
        now = virtual_loop().time
        started = now()
        subtrees = [item.microbatches for item in sums]
        self.pushes.append(Push(step, subtrees, early))
        if step - 1 == self.undo:
            self.undo = None
            self.ends.pop()
        if step > len(self.ends):
            await asyncio.sleep(0.01)
            raise StepNotOpen("the slice is at an earlier step", step=len(self.ends))
        if step == len(self.ends):
            self._held.update(i for span in subtrees for i in range(span.start, span.stop))
            if len(self._held) == microbatches:
                self.ends.append(started - self._origin)
                self._held.clear()
                async with self._changed:
                    self._changed.notify_all()
        await self.pull_into(into or Weights(), step=step + 1)
        return StepOutcome(len(self.ends) - early, now() - started, duplicate=False)

    async def pull_into(self, into: Weights, *, step: int, **_: object) -> bool:
        async with self._changed:
            await self._changed.wait_for(lambda: len(self.ends) >= step)
        into.committed = len(self.ends)
        into.step = step if step >= into.committed - 2 else into.committed
        return True


@dataclass
class Device:
    """Stands in for a worker's `ComputeThread`, `WeightPrefetcher` and `DeviceWatch`.

    Attributes:
        seconds: Compute time per example; a test may change it.
        batches: The sizes of the local minibatches of each microbatch that it has trained.
    """

    seconds: float
    batches: list[list[int]] = field(default_factory=list)
    iteration: int | None = None
    max_subtree = 1

    async def train(self, *args: Any) -> tuple[StepResult, tuple[()]]:
        _, _, span, batches, _, out, _, info, _ = args
        if not cast(MicrobatchInfo, info).discarded:
            self.batches.append([len(batch) for batch in batches])
        await asyncio.sleep(self.seconds * len(span))
        out[:] = 0
        return StepResult(len(span), {"loss": float(len(span))}), ()

    async def measure(self, result: StepResult, rows: Rows, *_: object) -> Measured:
        return Measured(result, rows, 0.0)

    async def settle(self, epoch: int, measured: Measured, repeat: object) -> Measured:
        return measured

    def check_finite(self, *_: object) -> bool:
        return True

    @property
    def compute(self) -> Device:
        return self

    def back_buffer(self, *, clear: bool = True) -> Weights:
        return Weights()

    def swap(self, step: int) -> None:
        self.iteration = step

    def invalidate(self) -> None:
        self.iteration = None

    async def pull_latest(self, *, exact: bool) -> None:
        self.iteration = None

    async def run(self, function: Callable[[], None]) -> None:
        function()

    def weights(self) -> None:
        """Do nothing, because there are no weights."""

    upload_again = drop_ahead = release_buffers = weights


class PacedRun:
    """A run without validation or test data, whose workers a test adds."""

    def __init__(self, spec: TableRunSpec) -> None:
        clock = virtual_loop().time
        replicated = ReplicatedRun(spec, Position(1, ReplicaRole.PRIMARY), clock(), lambda: None)
        pool = ConnectionPool(TcpNetwork(ME, b"secret"))
        self.service = service = SchedulerService(replicated, pool, MapView(), clock=clock)
        self.run = service.run
        self.shards = Shards()
        self.devices = list[Device]()
        self._channel = LoopbackChannel(
            ME, lambda request: service.handlers[type(request.message)](request), ReceiveBudget()
        )
        self._group = asyncio.TaskGroup()

    @classmethod
    def play(
        cls,
        spec: TableRunSpec,
        seconds: Sequence[float],
        script: Callable[[PacedRun], Any] | None = None,
    ) -> PacedRun:
        """Train to the end on workers that need `seconds` per example, while `script` runs."""

        async def main() -> PacedRun:
            paced = cls(spec)
            monitor = asyncio.create_task(paced.service.monitor_workers())
            try:
                async with asyncio.timeout(LIMIT), paced._group as group:
                    for each in seconds:
                        paced.add_worker(each)
                    if spec.uses_solver:
                        group.create_task(paced._solve())
                    if script is not None:
                        await script(paced)
            finally:
                await cancel_and_wait(monitor)
            return paced

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(main())

    def add_worker(self, seconds: float) -> None:
        """Start a worker that needs `seconds` per example."""
        self.devices.append(device := Device(seconds))
        self._group.create_task(self._work(PeerId(f"worker-{len(self.devices)}", 1), device))

    async def request(self, _: str, message: Any, body: Any = (), **how: Any) -> Any:
        """Send a request to the scheduler, like a `ConnectionPool`."""
        return await self._channel.request(message, body, **how)

    async def _work(self, me: PeerId, device: Any) -> None:
        spec = self.run.spec
        fakes = cast(Any, self)
        reporter = Reporter(spec, me, "fake", "", "", fakes, str)
        trainer = BspTrainer(spec, reporter, fakes.shards, device, device, fakes, device)
        heartbeats = self._group.create_task(reporter.send_heartbeats())
        while not isinstance(work := await reporter.report(wants_work=True), Finished):
            if isinstance(work, InitWeights):
                await asyncio.sleep(0.01)  # the other workers join meanwhile
                reporter.pending.initialized = True
            elif isinstance(work, StepPlan):
                await trainer.train(work, self._group)
            elif isinstance(work, Calibrate):
                await trainer.calibrate(work)
        heartbeats.cancel()

    async def _solve(self) -> None:
        """Act as the driver of a solver that takes one pass per epoch."""
        spec = self.run.spec
        for step in range(spec.epochs):
            ask = AwaitStep(spec.name, step)
            while (await self.request("", ask, timeout=spec.timeout, attempt=1)).examples is None:
                pass
            self.service.handle(SolverStepDone(spec.name, step + 1, False, step + 1 == spec.epochs))

"""Network faults in a running cluster: ``scripts/chaos link``.

Every peer advertises its own proxy, so all connections pass through one, including those to the
coordination store. Workers train while a library client pushes to a table. All gradients are 1
(see `faults.counting`), so the final weights show how many updates were applied.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.inference.trained import load
from nodes.builtin.recipe.config import Recipe
from paramserver.base.identity import Consistency, new_identity
from paramserver.base.timing import HEARTBEATS_PER_TIMEOUT, IDLE_TIMEOUT_FRACTION
from paramserver.client.connect import Client, connect
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, new_run_name
from paramserver.training.result import Result
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.computes import worker_role
from tests.harness.faults.counting import Counting
from tests.harness.faults.frame_proxy import BitFlip, FrameProxy
from tests.harness.zookeeper.server import free_ports

TIMEOUT = 6.0
"""``cluster.timeout`` in seconds."""
SLACK = 2.0
"""Seconds by which a stall may exceed the timeout."""
REFUSAL_DURATION = 0.5
"""Seconds for which reconnections are refused."""
LOSS_DURATION = TIMEOUT * (IDLE_TIMEOUT_FRACTION + 1 / HEARTBEATS_PER_TIMEOUT) + REFUSAL_DURATION
"""Seconds after which probes and heartbeats have replaced connections that lose their frames."""
EXAMPLES = 1024
"""The number of examples. It is a multiple of `BATCH`, so that every minibatch is full."""
BATCH = 32
"""The batch size. It is a power of 2, so that the mean of a minibatch's ones is exactly 1."""
WORKERS = 2
TABLE = 4096
"""Elements of the client's table."""

Fault = Callable[[FrameProxy], Any]


async def _refuse(proxy: FrameProxy, *, reset: bool = False) -> None:
    proxy.cut(refuse=True, reset=reset)
    await asyncio.sleep(REFUSAL_DURATION)
    proxy.refuses = False


FAULTS: dict[str, Fault] = {
    "requests lost": lambda proxy: proxy.lose(to_clients=False),
    "replies lost": lambda proxy: proxy.lose(to_clients=True),
    "closed, then refused": _refuse,
    "reset, then refused": partial(_refuse, reset=True),
    "corrupt request": lambda proxy: proxy.bit_flips.append(BitFlip("meta", 77)),
    "corrupt reply": lambda proxy: proxy.bit_flips.append(BitFlip("meta", 77, reply=True)),
}


@dataclass(slots=True)
class Outcome:
    """The statistics of one run with faults; ``failures`` lists the failed checks."""

    consistency: str
    faults: int = 0
    longest_stall: float = 0.0
    steps: int = 0
    pushes: int = 0
    failures: list[str] = field(default_factory=list)


class Counter:
    """A library client that pushes gradients of ones sequentially."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self.pushes = 0
        self.stopping = False

    async def run(self) -> None:
        """Push until ``stopping`` is set."""
        optimizer = Optimizer(name="sgd", learning_rate=1.0)
        zeros = np.zeros(TABLE, np.float32)
        ones = np.ones(TABLE, np.float32)
        table = await self._client.create_table(
            self._name, zeros, optimizer=optimizer, min_slice_bytes=MIN_SLICE_BYTES
        )
        while not self.stopping:
            await table.push(ones)
            self.pushes += 1

    async def surplus(self) -> float:
        """Return the largest difference between applied and acknowledged pushes."""
        weights = await (await self._client.open_table(self._name)).pull()
        return float(np.abs(weights + self.pushes).max())


@contextlib.asynccontextmanager
async def _peers(count: int) -> AsyncIterator[tuple[Peer, list[FrameProxy]]]:
    """Run a host of the coordination store and ``count`` peers; yield the host and all proxies."""
    proxies: list[FrameProxy] = []
    async with contextlib.AsyncExitStack() as stack:
        host: Peer | None = None
        for number, port in enumerate(free_ports(count + 1)):
            advertise = f"127.0.1.{number + 1}"
            proxy = FrameProxy(f"127.0.0.1:{port}", port, host=advertise)
            await proxy.start()
            stack.push_async_callback(proxy.close)
            proxies.append(proxy)
            cluster = ClusterConfig(timeout=TIMEOUT, port=port, advertise=advertise)
            peer = Peer(
                PeerConfig(cluster=cluster),
                new_identity(f"peer-{number}" if number else "host"),
                b"",
                candidate=host is not None,
                shard=host is not None,
                role=worker_role("numpy", wrap=Counting) if host is not None else None,
                join=host.address if host is not None else None,
                open_optimizer_device=partial(open_optimizer_device, "numpy"),
            )
            await stack.enter_async_context(peer.running())
            host = host or peer
        assert host is not None
        yield host, proxies


class Trial:
    """A training run and a library client, with faults injected into the links of their peers."""

    def __init__(
        self, host: Peer, proxies: list[FrameProxy], consistency: Consistency, directory: Path
    ) -> None:
        self._host = host
        self._proxies = proxies
        self._directory = directory
        self._plan = _plan(consistency, directory)
        self._spec = self._plan.spec(workers=WORKERS, min_workers=WORKERS, min_shards=WORKERS)
        self.outcome = Outcome(consistency)

    async def run(self, rng: random.Random, faults: int) -> Outcome:
        """Inject ``faults`` faults, then stop the run and verify the weights."""
        output = self._directory / self._plan.run
        output.mkdir()
        result = Result(run=self._plan.run, recipe="links")
        driver = Driver(self._plan, self._spec, self._host, output, self._on_state)
        async with connect(self._host.address, timeout=TIMEOUT) as client:
            counter = Counter(client, f"{self._plan.run}-sums")
            training = asyncio.create_task(driver.run(result))
            pushing = asyncio.create_task(counter.run())
            try:
                await self._wait_for_progress(counter, {training, pushing}, "at startup", 30.0)
                for _ in range(faults):
                    name = rng.choice(list(FAULTS))
                    proxy = rng.choice(self._proxies)
                    await self._inject(name, proxy, counter, {training, pushing})
                driver.stop("all faults were injected")
                await training
                counter.stopping = True
                await pushing
            finally:
                for task in (training, pushing):
                    task.cancel()
                await asyncio.gather(training, pushing, return_exceptions=True)
            self._verify(result, output, counter, await counter.surplus())
        return self.outcome

    def _on_state(self, state: Mapping[str, Any]) -> None:
        self.outcome.steps = state["steps"]
        if state["evicted"]:
            self._fail(f"workers were evicted: {state['evicted']}")

    async def _inject(
        self, name: str, proxy: FrameProxy, counter: Counter, tasks: set[asyncio.Task[Any]]
    ) -> None:
        """Inject one fault, and wait until work resumes and the fault is over.

        Work can resume while some connections still lose frames. A second fault could then cut a
        peer off in both directions, for which it is rightly evicted.
        """
        started = time.monotonic()
        happened = FAULTS[name](proxy)
        if happened is not None:
            await happened
        await self._wait_for_progress(counter, tasks, f"after: {name}", 4 * TIMEOUT)
        stall = time.monotonic() - started
        self.outcome.faults += 1
        self.outcome.longest_stall = max(self.outcome.longest_stall, stall)
        if stall > TIMEOUT + SLACK:
            self._fail(f"stalled for {stall:.1f} s after: {name}")
        if name.endswith("lost"):
            await asyncio.sleep(LOSS_DURATION - stall)

    async def _wait_for_progress(
        self, counter: Counter, tasks: set[asyncio.Task[Any]], when: str, seconds: float
    ) -> None:
        """Wait until both the run and the client complete work that started after this call."""
        steps = self.outcome.steps
        pushes = counter.pushes
        end = time.monotonic() + seconds
        while self.outcome.steps < steps + 4 or counter.pushes < pushes + 2:
            for task in tasks:
                if task.done():
                    task.result()
                    raise Stalled(f"ended early {when}")
            if time.monotonic() > end:
                raise Stalled(f"a worker or the client stalled for {seconds:g} s {when}")
            await asyncio.sleep(0.02)

    def _verify(self, result: Result, output: Path, counter: Counter, surplus: float) -> None:
        """Compare the weights with the step and push counts."""
        self.outcome.steps = result.steps
        self.outcome.pushes = counter.pushes
        if surplus:
            self._fail(f"the client's table is {surplus:g} pushes off")
        off = float(np.abs(load(output).weights + result.steps).max())
        if off:
            self._fail(f"the run's weights are {off:g} steps off")
        if result.repeated_examples:
            self._fail(f"{result.repeated_examples} examples may have counted twice")

    def _fail(self, text: str) -> None:
        if text not in self.outcome.failures:
            self.outcome.failures.append(text)


class Stalled(Exception):
    """Training or pushing stopped making progress."""


def _plan(consistency: Consistency, directory: Path) -> Plan[RecipeTask]:
    """Return the plan of an endless run on dummy data."""
    file = directory / "examples.npz"
    if not file.exists():
        x = np.zeros((EXAMPLES, 16), np.float32)
        np.savez(file, x=x, y=np.arange(EXAMPLES) % 2)
    recipe = Recipe.model_validate(
        {
            "name": f"links-{consistency}",
            "consistency": consistency,
            "mode": "gradient",
            "model": {"layers": [{"units": 256}, {"units": 2}]},
            "data": {"path": str(file), "test": 0.0, "standardize": False},
            "train": {
                "epochs": 1_000_000,
                "batch_size": BATCH,
                "optimizer": "sgd",
                "learning_rate": 1.0,
            },
            "cluster": {"timeout": TIMEOUT, "min_in_use": WORKERS},
        }
    )
    return RecipeTask(recipe, load_dataset(recipe.data)).plan(new_run_name(recipe.name))


async def run_trial(seed: int, faults: int, directory: Path) -> AsyncIterator[Outcome]:
    """Spread ``faults`` faults over one run per consistency mode, and yield each outcome."""
    rng = random.Random(seed)
    kinds: tuple[Consistency, ...] = ("bsp", "ssp", "asp")
    async with _peers(WORKERS) as (host, proxies):
        for number, consistency in enumerate(kinds):
            share = (faults + len(kinds) - 1 - number) // len(kinds)
            yield await Trial(host, proxies, consistency, directory).run(rng, share)

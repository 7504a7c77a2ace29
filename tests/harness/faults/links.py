"""Faults on the links of a cluster at work, and what must hold through them: ``scripts/chaos link``.

Every peer is announced at a proxy of its own, so each connection to it passes there, those of the
coordination store too. Workers train, and a library client pushes to a table. All gradients count
(`faults.counting`): at the end the weights say how many updates were applied.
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

from nodes.data import load_dataset
from nodes.driver.task import RecipeTask
from nodes.inference.trained import load
from nodes.recipe.config import Recipe
from paramserver.base.identity import Consistency, new_identity
from paramserver.client.connect import Client, connect
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver.spec.table import Optimizer
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, new_run_name
from paramserver.training.result import Result
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.computes import worker_role
from tests.harness.faults.counting import Counting
from tests.harness.faults.frame_proxy import Damage, FrameProxy
from tests.harness.zookeeper.server import free_ports

TIMEOUT = 6.0
"""Seconds: the cluster's `cluster.timeout`."""
SLACK = 2.0
"""Seconds beyond the timeout that work may stand still."""
REFUSED = 0.5
"""Seconds for which reconnections are refused."""
EXAMPLES, BATCH = 1024, 32
"""Powers of 2, so that the mean of a minibatch's ones is exactly 1."""
WORKERS = 2
TABLE = 4096
"""Elements of the client's table."""

Fault = Callable[[FrameProxy], Any]


async def _refuse(way: FrameProxy, *, reset: bool = False) -> None:
    way.cut(refuse=True, reset=reset)
    await asyncio.sleep(REFUSED)
    way.refuses = False


FAULTS: dict[str, Fault] = {
    "requests lost": lambda way: way.lose(to_clients=False),
    "answers lost": lambda way: way.lose(to_clients=True),
    "closed, then refused": _refuse,
    "reset, then refused": partial(_refuse, reset=True),
    "damaged request": lambda way: way.damages.append(Damage("meta", 77)),
    "damaged answer": lambda way: way.damages.append(Damage("meta", 77, reply=True)),
}


@dataclass(slots=True)
class Outcome:
    """What became of one run with faults; ``wrong`` says what did not hold."""

    consistency: str
    faults: int = 0
    longest_stall: float = 0.0
    steps: int = 0
    pushes: int = 0
    wrong: list[str] = field(default_factory=list)


class Counter:
    """A library client that pushes ones, one push after the other."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self.pushes = 0
        self.stops = False

    async def run(self) -> None:
        """Push until this `stops`."""
        optimizer = Optimizer(name="sgd", learning_rate=1.0)
        zeros, ones = np.zeros(TABLE, np.float32), np.ones(TABLE, np.float32)
        table = await self._client.create_table(self._name, zeros, optimizer=optimizer)
        while not self.stops:
            await table.push(ones)
            self.pushes += 1

    async def surplus(self) -> float:
        """Return by how many pushes the table differs from those that were acknowledged."""
        weights = await (await self._client.open_table(self._name)).pull()
        return float(np.abs(weights + self.pushes).max())


@contextlib.asynccontextmanager
async def _peers(count: int) -> AsyncIterator[tuple[Peer, list[FrameProxy]]]:
    """Run a host of the coordination store and ``count`` peers; yield the host and all proxies."""
    ways: list[FrameProxy] = []
    async with contextlib.AsyncExitStack() as stack:
        host: Peer | None = None
        for number, port in enumerate(free_ports(count + 1)):
            advertise = f"127.0.1.{number + 1}"
            way = FrameProxy(f"127.0.0.1:{port}", port, host=advertise)
            await way.start()
            stack.push_async_callback(way.close)
            ways.append(way)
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
        yield host, ways


class Trial:
    """A run of one consistency, and a client, while faults happen to the links of their peers."""

    def __init__(
        self, host: Peer, ways: list[FrameProxy], consistency: Consistency, folder: Path
    ) -> None:
        self._host = host
        self._ways = ways
        self._folder = folder
        self._plan = _plan(consistency, folder)
        self._spec = self._plan.spec(workers=WORKERS, min_workers=WORKERS, min_shards=WORKERS)
        self.outcome = Outcome(consistency)

    async def play(self, chance: random.Random, faults: int) -> Outcome:
        """Have so many faults, then stop the run and count."""
        output = self._folder / self._plan.run
        output.mkdir()
        result = Result(run=self._plan.run, recipe="links")
        driver = Driver(self._plan, self._spec, self._host, output, self._note)
        async with connect(self._host.address, timeout=TIMEOUT) as client:
            counter = Counter(client, f"{self._plan.run}-sums")
            training = asyncio.create_task(driver.run(result))
            pushing = asyncio.create_task(counter.run())
            try:
                await self._advance(counter, {training, pushing}, "to begin", 30.0)
                for _ in range(faults):
                    name, way = chance.choice(list(FAULTS)), chance.choice(self._ways)
                    await self._disturb(name, way, counter, {training, pushing})
                driver.stop("the faults are over")
                await training
                counter.stops = True
                await pushing
            finally:
                for task in (training, pushing):
                    task.cancel()
                await asyncio.gather(training, pushing, return_exceptions=True)
            self._count(result, output, counter, await counter.surplus())
        return self.outcome

    def _note(self, state: Mapping[str, Any]) -> None:
        self.outcome.steps = state["steps"]
        if state["evicted"]:
            self._wrong(f"workers were dropped: {state['dropped']}")

    async def _disturb(
        self, name: str, way: FrameProxy, counter: Counter, tasks: set[asyncio.Task[Any]]
    ) -> None:
        """Have one fault, and wait until all goes on."""
        began = time.monotonic()
        happened = FAULTS[name](way)
        if happened is not None:
            await happened
        await self._advance(counter, tasks, f"after: {name}", 4 * TIMEOUT)
        stall = time.monotonic() - began
        self.outcome.faults += 1
        self.outcome.longest_stall = max(self.outcome.longest_stall, stall)
        if stall > TIMEOUT + SLACK:
            self._wrong(f"{stall:.1f} s of standstill after: {name}")

    async def _advance(
        self, counter: Counter, tasks: set[asyncio.Task[Any]], when: str, seconds: float
    ) -> None:
        """Wait until both the run and the client have done a step that began after now."""
        steps, pushes = self.outcome.steps, counter.pushes
        end = time.monotonic() + seconds
        while self.outcome.steps < steps + 4 or counter.pushes < pushes + 2:
            for task in tasks:
                if task.done():
                    task.result()
                    raise Standstill(f"ended early {when}")
            if time.monotonic() > end:
                raise Standstill(f"a worker or the client did nothing for {seconds:g} s {when}")
            await asyncio.sleep(0.02)

    def _count(self, result: Result, output: Path, counter: Counter, surplus: float) -> None:
        """Compare the weights with what was counted."""
        self.outcome.steps, self.outcome.pushes = result.steps, counter.pushes
        if surplus:
            self._wrong(f"the client's table is {surplus:g} pushes off")
        off = float(np.abs(load(output).weights + result.steps).max())
        if off:
            self._wrong(f"the run's weights are {off:g} steps off")
        if result.repeated_examples:
            self._wrong(f"{result.repeated_examples} examples may have counted twice")

    def _wrong(self, text: str) -> None:
        if text not in self.outcome.wrong:
            self.outcome.wrong.append(text)


class Standstill(Exception):
    """Work did not go on; the text says when."""


def _plan(consistency: Consistency, folder: Path) -> Plan[RecipeTask]:
    """Return a run without end; its data do not matter."""
    file = folder / "examples.npz"
    if not file.exists():
        x = np.zeros((EXAMPLES, 16), np.float32)
        np.savez(file, x=x, y=np.arange(EXAMPLES) % 2)
    recipe = Recipe.model_validate(
        {
            "name": f"links-{consistency}",
            "consistency": consistency,
            "model": {"layers": [{"units": 256}, {"units": 2}]},
            "data": {"path": str(file), "test": 0.0, "standardize": False},
            "train": {
                "epochs": 1_000_000,
                "batch_size": BATCH,
                "optimizer": "sgd",
                "learning_rate": 1.0,
            },
            "cluster": {"timeout": TIMEOUT},
        }
    )
    return RecipeTask(recipe, load_dataset(recipe.data)).plan(new_run_name(recipe.name))


async def play(seed: int, faults: int, folder: Path) -> AsyncIterator[Outcome]:
    """Have ``faults`` in all, shared among the consistencies; yield what became of each run."""
    chance = random.Random(seed)
    kinds: tuple[Consistency, ...] = ("bsp", "ssp", "asp")
    async with _peers(WORKERS) as (host, ways):
        for number, consistency in enumerate(kinds):
            share = (faults + len(kinds) - 1 - number) // len(kinds)
            yield await Trial(host, ways, consistency, folder).play(chance, share)

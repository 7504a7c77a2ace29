"""Simulates a library's table whose pushes and pulls have only some of its tensors, under faults.

One writer gives each gradient to a `PerTensorOptimizer` too, so all weights are known bit for bit.
Adam's steps reveal its moments and its step counts, wherever the slices have been in between.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from random import Random

from paramserver.client.table import TableClient
from paramserver.config.spec.table import Optimizer
from paramserver_kernels.optimizer import OptimizerName
from tests.harness.partial_updates import (
    ONES,
    PerTensorOptimizer,
    Tensors,
    add_gradients,
    differences,
    some_gradients,
)
from tests.harness.simulation.durability import SETTLE_TIMEOUT, DurableCluster, DurableScenario
from tests.harness.simulation.loop import InvariantViolation, SimulatedLoop
from tests.harness.simulation.row_edits import FAULTS, TABLE, inject_faults, wait_for_backups
from tests.harness.simulation.trace import Trace

SHARDS = 3


@dataclass(frozen=True, slots=True)
class TensorScenario:
    """A table of named tensors, and a series of faults that each leave a replica of every slice.

    Attributes:
        optimizer: The name of the table's optimizer.
        reset_every: See `Optimizer`.
        has_steps: Whether the table is synchronous, with two microbatches.
        replicas: Replicas per slice.
        has_hosts: Whether each shard has its own host, so that backups replay steps.
        faults: Names from `FAULTS`, in order.
        restores: Whether the table is checkpointed at the end, and restored on new shards.
    """

    optimizer: OptimizerName
    reset_every: int | None
    has_steps: bool
    replicas: int
    has_hosts: bool
    faults: tuple[str, ...]
    restores: bool

    @classmethod
    def generate(cls, seed: int) -> TensorScenario:
        """Return the scenario of a seed."""
        random = Random(seed)
        names: tuple[OptimizerName, ...] = "adam", "adamw", "adamw", "momentum"
        return cls(
            random.choice(names),
            random.choice((None, None, 11)),
            bool(seed % 2),
            random.choice((2, 2, 3)),
            random.random() < 0.6,
            tuple(random.choices(FAULTS, k=random.randint(1, 2))),
            random.random() < 0.4,
        )


class _Writer:
    """Pushes random tensors, and checks random ones after each update."""

    def __init__(self, world: DurableCluster, optimizer: Optimizer, *, has_steps: bool) -> None:
        self._world = world
        self._random = world.loop.random
        self._commutes = optimizer.reset_every is None  # pushes of different tensors
        self._has_steps = has_steps
        self._oracle = PerTensorOptimizer(ONES, optimizer)
        self.finishing = False

    async def write(self, table: TableClient) -> None:
        while not self.finishing:
            await self.update(table)
            await asyncio.sleep(self._random.choice((0.0, 0.0, 0.05, 0.25)))

    async def update(self, table: TableClient) -> None:
        random = self._random
        gradient = some_gradients(random, ONES)
        names = random.choice((None, random.sample([*ONES], 2)))
        rate = random.choice((None, 0.03))
        if self._has_steps:
            step = self._oracle.updates
            both = gradient, some_gradients(random, ONES)
            self._oracle.step(add_gradients(*both), 0.5, rate)
            pushes = [
                table.push_microbatch(one, step=step, microbatch=at, learning_rate=rate)
                for at, one in enumerate(both)
            ]
            await asyncio.gather(*pushes)
            self._check(await table.pull(names, step=random.choice((None, step + 1))))
        elif self._commutes and random.random() < 0.3:  # so that a batch has several updates
            parts = [{name: array} for name, array in gradient.items()]
            for part in parts:
                self._oracle.step(part)
            await asyncio.gather(*map(table.push, parts))
        else:
            self._oracle.step(gradient, rate=rate)
            self._check(await table.push_pull(gradient, names, learning_rate=rate))
        _compare_replicas(self._world, self._oracle.updates)

    def _check(self, weights: Tensors) -> None:
        if wrong := differences(weights, self._oracle.weights):
            raise InvariantViolation(f"{wrong} are wrong after update {self._oracle.updates}")


def _compare_replicas(world: DurableCluster, updates: int) -> None:
    """Check that the replicas of a slice that have had all ``updates`` are identical."""
    seen: dict[int, object] = {}
    for member in world.up:
        replicator = member.peer._replicator if member.peer is not None else None
        table = replicator._tables.get(TABLE) if replicator is not None else None
        for index, local in table.slices.items() if table is not None else ():
            state = local.state
            if state.current is not None and state.n == updates:
                arrays = [array.tobytes() for array in (state.current.array, *state.state)]
                content = arrays, state.skips, state.step
                if seen.setdefault(index, content) != content:
                    raise InvariantViolation(f"the replicas of slice {index} differ at {state.n}")


async def run_tensor_scenario(
    scenario: TensorScenario, loop: SimulatedLoop, trace: Trace, events: Counter[str]
) -> None:
    """Train a table through the scenario's faults, and shut down."""
    machines = DurableScenario("asp", SHARDS, scenario.replicas, 4, 600.0, 0.002, ())
    world = DurableCluster(loop, trace, machines)
    if scenario.has_hosts:
        world.cluster._hosts = {one.name: f"host-{one.name}" for one in world.cluster.members}
    optimizer = Optimizer(
        name=scenario.optimizer,
        learning_rate=0.1,
        weight_decay=0.1,
        reset_every=scenario.reset_every,
    )
    writer = _Writer(world, optimizer, has_steps=scenario.has_steps)

    async def use() -> None:
        table = await world.client.create_table(
            TABLE,
            ONES,
            optimizer=optimizer,
            microbatches=2 if scenario.has_steps else None,
            min_slice_bytes=4096,
        )
        await writer.write(table)
        if scenario.restores:
            await table.checkpoint()

    async def disturb() -> None:
        await inject_faults(world, scenario.faults)
        writer.finishing = True

    async def use_restored() -> None:
        table = await world.client.open_table(TABLE)
        for _ in range(5):
            await writer.update(table)
        events["restores"] += 1

    await world.start()
    async with asyncio.timeout(SETTLE_TIMEOUT):
        using = loop.create_task(use(), context=world.process.context.copy())
        await asyncio.gather(using, disturb())
        if scenario.restores:
            world.kill(world.up)
            world.start_shards(loop.random.randint(scenario.replicas, 4))
            await wait_for_backups(world)
            await loop.create_task(use_restored(), context=world.process.context.copy())
    await world.close()

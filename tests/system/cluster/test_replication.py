"""Failover and re-replication of shards over real connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.client.table import TableClient
from paramserver.cluster.chain import READ_LEASE_DURATION
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.errors import NonFinite, Quarantined, Unreachable
from paramserver.peer.peer import Peer
from paramserver.shard.replication.messages import ReplicateSlices
from paramserver_kernels.factory import open_optimizer_device
from paramserver_kernels.optimizer import OptimizerRunner, Update
from tests.harness.cluster import SECRET, Cluster, cluster, plan_of, recipe_of, until

PLAIN = Optimizer(name="momentum", momentum=0.0, learning_rate=1.0)
SIZE = 50_000
SHARDS = 3
PUSHES = 40


async def start_shard(running: Cluster, name: str) -> AsyncExitStack:
    """Start another shard; closing the returned stack stops it."""
    shard = Peer(
        running.host.config,
        new_identity(name),
        SECRET,
        shard=True,
        join=running.host.address,
        open_optimizer_device=partial(open_optimizer_device, "numpy"),
    )
    life = AsyncExitStack()
    await life.enter_async_context(shard.running())
    return life


def is_fully_replicated(running: Cluster, dead: str | None = None) -> bool:
    """Return True if every slice has two replicas, neither of them on the shard ``dead``."""
    names = ({one.name for one in chain.members} for chain in running.host.view.map.chains)
    return all(len(holders) == 2 and dead not in holders for holders in names)


def cut_link(source: Peer, target: Peer, kind: type = object) -> None:
    """Make requests of type `kind` from `source` to `target` fail; other links keep working."""
    send = source.pool.request

    async def request(address: str, message: object, *body: Any, **how: Any) -> Any:
        if address == target.address and isinstance(message, kind):
            await asyncio.sleep(0)
            raise Unreachable("the link is cut")
        return await send(address, message, *body, **how)

    source.pool.request = request  # type: ignore[method-assign]


async def push(table: TableClient, half: asyncio.Event) -> None:
    """Push a gradient of ones `PUSHES` times, and set `half` at the midpoint."""
    for number in range(PUSHES):
        await table.push(np.ones(SIZE, np.float32))
        if number == PUSHES // 2:
            half.set()


async def test_pushes_apply_exactly_once_while_all_shards_are_replaced() -> None:
    async with (
        cluster(replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=20.0
        ) as client,
    ):
        shards = [await start_shard(running, f"shard-{at}") for at in range(SHARDS)]
        table = await client.create_table(
            "t", np.zeros(SIZE, np.float32), optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES
        )
        for life in range(SHARDS):
            half = asyncio.Event()
            pushing = asyncio.create_task(push(table, half))
            await half.wait()
            await shards.pop(0).aclose()
            await pushing
            shards.append(await start_shard(running, f"shard-{SHARDS + life}"))
            await until(partial(is_fully_replicated, running, f"shard-{life}"))
        assert (await table.pull() == -SHARDS * PUSHES).all()
        while shards:
            await shards.pop().aclose()


async def test_quarantined_table_can_still_be_pulled(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(runner: OptimizerRunner, updates: list[Update]) -> bool:
        raise IndexError("injected fault")

    async with (
        cluster(shards=2, replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=4.0
        ) as client,
    ):
        table = await client.create_table(
            "t", np.zeros(SIZE, np.float32), optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES
        )
        await table.push(np.ones(SIZE, np.float32))
        monkeypatch.setattr(OptimizerRunner, "apply", fail)
        with pytest.raises(Quarantined):
            await table.push(np.ones(SIZE, np.float32))
        await asyncio.sleep(1.5 * READ_LEASE_DURATION)
        assert (await table.pull() == -1).all()


async def test_diverged_table_does_not_block_rereplication_of_others() -> None:
    async with (
        cluster(replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=4.0
        ) as client,
        AsyncExitStack() as others,
    ):
        shards = [await start_shard(running, f"shard-{number}") for number in range(SHARDS)]
        for shard in shards:
            others.push_async_callback(shard.aclose)
        table = await client.create_table(
            "good", np.zeros(SIZE, np.float32), optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES
        )
        diverged = await client.create_table(
            "bad",
            np.zeros(SIZE, np.float32),
            optimizer=PLAIN,
            microbatches=2,
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        huge = np.full(SIZE, 3e38, np.float32)
        microbatches = (
            diverged.push_microbatch(huge, step=0, microbatch=microbatch) for microbatch in range(2)
        )
        assert any(
            isinstance(one, NonFinite)
            for one in await asyncio.gather(*microbatches, return_exceptions=True)
        )
        await shards.pop().aclose()
        view = running.host.view
        await table.push(np.ones(SIZE, np.float32))

        def left() -> set[str]:
            return {one.name for chain in view.map.chains_of("good") for one in chain.members}

        await until(lambda: left() == {"shard-0", "shard-1"})
        await until(lambda: all(len(one.members) == 2 for one in view.map.chains_of("good")))
        await shards.pop().aclose()
        assert (await table.pull() == -1).all()


async def test_pushes_survive_a_cut_link_between_shards() -> None:
    async with (
        cluster(shards=3, replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=8.0
        ) as client,
    ):
        table = await client.create_table(
            "t", np.zeros(SIZE, np.float32), optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES
        )
        cut_link(*running.peers[:2])
        await table.push(np.ones(SIZE, np.float32))
        await until(lambda: is_fully_replicated(running))
        assert (await table.pull() == -1).all()


@asynccontextmanager
async def training(directory: Path) -> AsyncIterator[tuple[Cluster, Callable[[], Awaitable[None]]]]:
    """Train on three shards; yield the cluster and a function that waits for ten more steps."""
    steps = [0]
    plan = plan_of(recipe_of(train__epochs=100_000, consistency="asp"))
    spec = plan.spec(workers=1, min_workers=1, min_shards=3)

    async def wait_for_progress() -> None:
        before = steps[-1]
        await until(lambda: steps[-1] > before + 10)

    async with cluster(shards=3, workers=1, replicas=2) as running:
        task = asyncio.create_task(
            running.train(plan, spec, directory, lambda state: steps.append(state["steps"]))
        )
        await until(lambda: steps[-1] > 0)
        yield running, wait_for_progress
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_run_continues_if_the_scheduler_cannot_reach_a_backup_or_joining_replica(
    tmp_path: Path,
) -> None:
    async with training(tmp_path) as (running, wait_for_progress):
        view = running.host.view
        peers = {peer.me: peer for peer in running.peers}
        scheduler, backup = (peers[one.id] for one in view.map.chains[0].members)
        (joining,) = (
            one for one in running.peers if "shard" in one.roles and one not in (scheduler, backup)
        )

        def belongs(peer: Peer) -> bool:
            return peer.me in [one.id for one in view.map.chains[0].members]

        cut_link(scheduler, joining, ReplicateSlices)  # commands arrive, slices do not
        cut_link(scheduler, backup)
        await until(lambda: not belongs(backup))
        await wait_for_progress()
        await until(lambda: belongs(joining))
        cut_link(scheduler, joining)
        await wait_for_progress()

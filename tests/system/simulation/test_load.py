"""Library tables under load: many pushes at once, pulls of few ids, and a replica that joins."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np
import pytest

from paramserver.client import window
from paramserver.client.connect import Client
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.table import Optimizer
from paramserver.errors import DeadlineExceeded, RequestFailed
from paramserver.shard import dedup
from paramserver.shard.messages import PullRows, Push
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric, Uplink
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

TIMEOUT = 10.0
SGD = Optimizer(name="sgd", learning_rate=1.0)
SUMS: dict[str, Any] = {
    "optimizer": SparseOptimizer(name="sgd", learning_rate=1.0),
    "init_scale": 0,
}


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def simulate(
    test: Callable[[Cluster, Client], Awaitable[None]], shards: int, *, late: int = 0
) -> None:
    """Run ``test`` in the host's process, once all but the last ``late`` shards have started."""
    loop = SimulatedLoop(1)
    random.seed(1)
    cluster = Cluster(
        Fabric(loop, Trace()),
        [(True, False)] * shards,
        timeout=TIMEOUT,
        recovery_timeout=60.0,
        work=0.0,
        replicas=2,
    )

    async def run() -> None:
        cluster.host.start()
        peer = await cluster.host.running()
        for member in cluster.members[: shards - late]:
            member.start()
            await member.running()
        await asyncio.sleep(1.0)
        maps = RemoteMap(peer.pool, [(await cluster.members[0].running()).address])
        client = Client("local", peer.pool, maps, peer.me, TIMEOUT)
        await test(cluster, client)
        assert not loop.violations

    try:
        loop.run_until_complete(
            loop.create_task(run(), context=cluster.host.process.context.copy())
        )
    finally:
        unwind(loop)
        loop.close()


def test_pushes_wait_behind_a_slow_shard_without_timing_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The shard's replies are so slow that even the pushes in flight take several timeouts."""
    monkeypatch.setattr(window, "MAX_IN_FLIGHT", 40)

    async def test(cluster: Cluster, client: Client) -> None:
        table = await client.create_table("t", np.zeros(4), optimizer=SGD)
        link = asyncio.Lock()
        request = table.router.pool.request

        async def slowly(address: str, message: Any, *args: Any, **options: Any) -> Any:
            reply = await request(address, message, *args, **options)
            try:
                async with asyncio.timeout(options["timeout"]), link:
                    await asyncio.sleep(1.0 if isinstance(message, Push) else 0.0)
            except TimeoutError:
                raise DeadlineExceeded("no reply") from None
            return reply

        monkeypatch.setattr(table.router.pool, "request", slowly)
        await asyncio.gather(*(table.push(np.ones(4)) for _ in range(100)))
        assert (await table.pull() == -100).all()

    simulate(test, 1)


def test_pushes_do_not_outrun_one_that_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in window, dedup:
        monkeypatch.setattr(module, "MAX_UNACKED", 20)

    async def test(cluster: Cluster, client: Client) -> None:
        table = await client.create_table("t", np.zeros(4), optimizer=SGD)
        request = table.router.pool.request

        async def delay_first(address: str, message: Any, *args: Any, **options: Any) -> Any:
            await asyncio.sleep(5.0 * (isinstance(message, Push) and message.sequence == 0))
            return await request(address, message, *args, **options)

        monkeypatch.setattr(table.router.pool, "request", delay_first)
        await asyncio.gather(*(table.push(np.ones(4)) for _ in range(100)))
        assert (await table.pull() == -100).all()

    simulate(test, 1)


def test_waiting_pushes_survive_a_failover_and_cancellations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(window, "MAX_IN_FLIGHT", 8)

    async def test(cluster: Cluster, client: Client) -> None:
        table = await client.create_sparse_table("t", dim=1, slices=3, **SUMS)
        pushes = [asyncio.create_task(table.push([i, -1], np.ones((2, 1)))) for i in range(200)]
        await pushes[20]
        cluster.members[1].crash(silently=True)
        for push in pushes[100:150]:
            push.cancel()
        await asyncio.gather(*pushes[:100], *pushes[150:])
        rows = await table.pull([*range(200), -1])
        assert (-rows[:, 0]).tolist() == [1] * 100 + [0] * 50 + [1] * 50 + [150]

    simulate(test, 3)


def test_all_waiting_pushes_fail_within_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "MAX_IN_FLIGHT", 2)

    async def test(cluster: Cluster, client: Client) -> None:
        table = await client.create_table("t", np.zeros(4), optimizer=SGD)
        cluster.members[0].crash(silently=True)
        async with asyncio.timeout(1.1 * TIMEOUT):
            pushes = (table.push(np.ones(4)) for _ in range(10))
            errors = await asyncio.gather(*pushes, return_exceptions=True)
        assert all(isinstance(error, RequestFailed) for error in errors)
        assert ["not sent" in str(error) for error in errors] == [False] * 2 + [True] * 8

    simulate(test, 1)


@pytest.mark.parametrize("microbatches", [None, 1])
def test_a_pull_asks_only_the_owners(microbatches: int | None) -> None:
    async def test(cluster: Cluster, client: Client) -> None:
        table = await client.create_sparse_table("t", dim=1, microbatches=microbatches, **SUMS)
        ids = np.arange(200)
        training = microbatches is None
        if microbatches is None:
            await table.push(ids, -ids[:, None])
        else:
            await table.push_microbatch(ids, -ids[:, None], step=0, microbatch=0)
        pulls: list[PullRows] = []
        cluster.fabric.request_hooks.append(
            lambda one: pulls.append(one) if isinstance(one, PullRows) else None
        )
        for wanted in [*([id_] for id_ in range(20)), [1, 2], [3, 4, 5, 6, 7], ids]:
            pulls.clear()
            assert (await table.pull(wanted, training=training))[:, 0].tolist() == [*wanted]
            assert all(pull.counts[0] for pull in pulls)
            assert len(pulls) <= len(cluster.members)
            assert len(wanted) > 1 or [len(pull.slices) for pull in pulls] == [1]
        pulls.clear()
        await table.pull([7])
        if microbatches is None:
            assert (await table.push([7], [[1.0]])).staleness == 0
        else:  # a restarted worker must not resume at a step that only the owner has reached
            assert len(pulls) == len(cluster.members)

    simulate(test, 3)


@pytest.mark.parametrize(
    ("limit", "value"),
    [
        ("paramserver.shard.rows.partition.MAX_BACKLOG_BYTES", 64 << 20),
        ("paramserver.shard.rows.partition.MAX_BACKLOG_BYTES", 10_000),
        ("paramserver.shard.replication.batching.MAX_CHANGES_BYTES", 5_000),
    ],
)
def test_a_replica_that_joins_a_busy_slice_does_not_block_its_pushes(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snapshot takes 8 s, during which the pushes change a quarter of the rows."""
    monkeypatch.setattr(limit, value)
    monkeypatch.setattr("paramserver.shard.replication.rows.MAX_INLINE_BYTES", 50_000)
    monkeypatch.setattr("paramserver.shard.rows.scan.CHUNK_BYTES", 50_000)
    rng = np.random.default_rng(0)
    expected = np.ones(20_000)

    async def test(cluster: Cluster, client: Client) -> None:
        loop = cluster.fabric.loop
        primary, joining = cluster.members
        table = await client.create_sparse_table("t", dim=8, slices=1, **SUMS)
        await table.push(np.arange(len(expected)), -np.ones((len(expected), 8)))
        cluster.fabric.uplinks.append(Uplink({joining.name}, 0.0, 100_000))
        joining.start()
        view = (await primary.running()).view
        longest = 0.0
        deadline = loop.time() + 60
        while len(view.map.tables["t"].chains[0]) < 2:
            ids = rng.choice(len(expected), 20, replace=False)
            started = loop.time()
            await table.push(ids, -np.ones((20, 8)))
            expected[ids] += 1
            longest = max(longest, loop.time() - started)
            assert started < deadline
            await asyncio.sleep(0.025)
        assert longest < 0.5
        primary.crash(silently=False)
        assert (await table.pull(np.arange(len(expected))) == expected[:, None]).all()

    simulate(test, 2, late=1)

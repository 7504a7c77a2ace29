"""Hot paths free their arrays by reference counting alone, without the cycle collector."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.client.connect import Client, open_client
from paramserver.errors import DeadlineExceeded, NonFinite, RequestFailed, UserError
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, until
from tests.harness.cycles import no_buffers_in_cycles
from tests.harness.shard_thread import shard_thread
from tests.system.cluster.test_replication import is_fully_replicated, start_shard
from tests.system.cluster.test_tables import behind_proxy

SIZE = 50_000
HUGE_STEPS = paramserver.Optimizer(learning_rate=1e30)


def array() -> Any:
    return np.ones(SIZE, np.float32)


def tree() -> Any:
    return {"layers": [{"w": array(), "b": np.ones(2000)}], "pair": (array(), 1.0)}


def client_of(address: str) -> contextlib.AbstractAsyncContextManager[Client]:
    return open_client(Client, [address], cluster="local", secret=SECRET, timeout=10.0)


@pytest.mark.parametrize("value", [array, tree])
async def test_async_library_on_replicated_shards(value: Any) -> None:
    async with cluster(shards=2, replicas=2) as running, client_of(running.host.address) as client:
        with no_buffers_in_cycles():
            asp = await client.create_table("asp", value())
            bsp = await client.create_table("bsp", value(), microbatches=1)
            for step in range(3):
                await asp.push(await asp.pull())
                await bsp.push_microbatch(await bsp.pull(step=step), step=step, microbatch=0)
            async with asp.vectors() as vectors:
                await vectors.put("a", value())
                await vectors.compute({"b": {"a": 2.0}}, [("a", "b")])
                await vectors.get("b")


@pytest.mark.parametrize("value", [array, tree])
def test_sync_library(value: Any) -> None:
    with (
        shard_thread() as shard,
        paramserver.connect_sync(shard.address) as client,
        no_buffers_in_cycles(),
    ):
        table = client.create_table("t", value())
        for _ in range(3):
            table.push(table.pull())


def test_sync_library_calls_that_fail() -> None:
    with shard_thread() as shard, paramserver.connect_sync(shard.address, timeout=1.5) as client:
        table = client.create_table("t", {"w": array()}, optimizer=HUGE_STEPS)
        bsp = client.create_table("bsp", array(), microbatches=2)
        with no_buffers_in_cycles():
            for error, call in [
                (UserError, lambda: table.push({"v": array()})),
                (NonFinite, lambda: table.push({"w": array() * np.nan})),
                (NonFinite, lambda: table.push({"w": array() * 1e30})),
                (DeadlineExceeded, lambda: bsp.pull(step=1)),
                (DeadlineExceeded, lambda: bsp.push_microbatch(array(), step=0, microbatch=0)),
            ]:
                with contextlib.suppress(error):  # pytest.raises would keep the traceback
                    call()
                    pytest.fail(f"no {error.__name__}")


async def test_push_that_several_shards_reject() -> None:
    async with cluster(shards=2, replicas=2) as running, client_of(running.host.address) as client:
        table = await client.create_table("t", array(), optimizer=HUGE_STEPS)
        with no_buffers_in_cycles(), contextlib.suppress(NonFinite):
            await table.push(array() * 1e30)
            pytest.fail("the push was applied")


async def bulk_calls(client: Any) -> list[Callable[[], Awaitable[Any]]]:
    """Return calls that each send or receive arrays of their own."""
    table = await client.create_table("t", array())
    return [
        lambda: table.push(array()),
        table.pull,
        lambda: client.create_table("u", array(), exist_ok=True),
    ]


async def test_retries_after_lost_connections() -> None:
    async with behind_proxy(5.0) as (client, proxy):
        calls = await bulk_calls(client)
        with no_buffers_in_cycles():
            for call in calls:
                proxy.drops_reply = True
                await call()
                proxy.cut(refuse=True)
                asyncio.get_running_loop().call_later(0.1, setattr, proxy, "refuses", False)
                await call()


async def test_calls_that_time_out() -> None:
    async def fail(call: Any) -> None:
        with contextlib.suppress(RequestFailed):
            await call()
            pytest.fail("a frozen peer responded")

    async with behind_proxy(0.8) as (client, proxy):
        calls = await bulk_calls(client)
        proxy.frozen = True
        with no_buffers_in_cycles():
            await asyncio.gather(*map(fail, calls))


async def test_calls_that_are_canceled() -> None:
    async with cluster(shards=2) as running, client_of(running.host.address) as client:
        table = await client.create_table("t", array(), microbatches=2)
        with no_buffers_in_cycles():
            for call in (
                lambda: table.pull(step=1),
                lambda: table.push_microbatch(array(), step=0, microbatch=0),
            ):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(call(), 0.1)


async def test_catch_up_of_a_joining_replica() -> None:
    async with cluster(shards=1, replicas=2) as running, client_of(running.host.address) as client:
        table = await client.create_table("t", array())
        async with contextlib.AsyncExitStack() as stack:
            with no_buffers_in_cycles():
                await stack.enter_async_context(await start_shard(running, "joining"))
                await until(lambda: is_fully_replicated(running))
                await table.push(array())


@pytest.mark.parametrize(
    "keys",
    [
        {"consistency": "bsp"},
        pytest.param({"consistency": "ssp"}, marks=pytest.mark.long),
        {"mode": "hogwild"},
        pytest.param({"mode": "delta", "train__local_steps": 2}, marks=pytest.mark.long),
    ],
    ids=str,
)
async def test_training_with_checkpoints_and_lost_connections(tmp_path: Path, keys: Any) -> None:
    layers = [{"units": 256, "activation": "relu"}, {"units": 10}]
    recipe = recipe_of(model__layers=layers, train__epochs=100_000, checkpoint__every=0.1, **keys)
    plan = plan_of(recipe)
    spec = plan.spec(workers=2, min_workers=2, min_shards=2)
    drivers: list[Any] = []

    async def next_checkpoint() -> None:
        def saved() -> set[Path]:
            return set(tmp_path.glob("checkpoints/log/*.ack"))

        before = saved()
        await until(lambda: bool(saved() - before), 30.0)

    async with cluster(both=2, replicas=2) as running:
        run = asyncio.create_task(
            running.train(plan, spec, tmp_path, lambda _: None, drivers.append)
        )
        try:
            await next_checkpoint()
            with no_buffers_in_cycles():
                await next_checkpoint()
                for peer, other in 5 * [*itertools.permutations(running.peers)]:
                    await peer.pool.drop(other.address)
                    await asyncio.sleep(0.03)
                await next_checkpoint()
        finally:
            drivers[0].stop("the test is over")
            await run

"""Moves and drains during training change no bit of the model."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import new_identity
from paramserver.client.connect import open_client
from paramserver.client.operator import Operator
from paramserver.errors import NotReady
from paramserver.peer.peer import Peer
from paramserver.shard.replication.messages import ReplicateSlices
from paramserver.training.driver.driver import Driver
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import (
    SECRET,
    Cluster,
    cluster,
    plan_of,
    recipe_of,
    train_reference,
    until,
)


def operator(running: Cluster) -> contextlib.AbstractAsyncContextManager[Operator]:
    addresses = [running.host.address]
    return open_client(Operator, addresses, cluster="local", secret=SECRET, timeout=8.0)


@contextlib.asynccontextmanager
async def late_shard(running: Cluster) -> AsyncIterator[Peer]:
    device = partial(open_optimizer_device, "numpy")
    host = running.host
    me = new_identity("late")
    peer = Peer(
        host.config, me, SECRET, shard=True, join=host.address, open_optimizer_device=device
    )
    async with peer.running():
        yield peer


@pytest.mark.parametrize("replicas", [pytest.param(1, marks=pytest.mark.long), 2])
async def test_bsp_is_bit_identical_after_a_join_and_a_drain(tmp_path: Path, replicas: int) -> None:
    layers = [{"units": 80, "activation": "relu"}, {"units": 10}]
    recipe = recipe_of(train__epochs=100_000, train__microbatches=2, model__layers=layers)
    plan = plan_of(recipe)
    drivers = list[Driver]()
    states = list[dict[str, Any]]()
    spec = plan.spec(workers=2, min_workers=2, min_shards=2)
    async with cluster(both=2, replicas=replicas) as running, operator(running) as client:
        view = running.host.view
        task = asyncio.create_task(
            running.train(plan, spec, tmp_path, states.append, drivers.append)
        )
        await until(lambda: bool(states and states[-1]["steps"]), 30)
        async with late_shard(running) as late:
            await until(
                lambda: len(view.map.primary_slices(*late.me).get(spec.table_name, ())) == 2, 30
            )
            scheduler = view.map.scheduler(spec.name)
            assert scheduler is not None
            before, _ = await client.drain(
                running.host.coordinator.members.current[scheduler.name], 30
            )
            assert (before.schedulers, before.working) == (1, True)
            await until(lambda: not any(scheduler in c.all_members for c in view.map.chains))
            steps = states[-1]["steps"]
            await until(lambda: states[-1]["steps"] > steps, 30)
            assert f"{scheduler.name} left" in str(states[-1]["events"])
            drivers[0].stop("the test is over")
            result, weights = await task
    assert (result.status, result.restarts) == ("stopped", 0)
    np.testing.assert_array_equal(weights, train_reference(recipe, 2, "numpy", result.steps))


async def test_drain_gives_up_without_progress() -> None:
    def refuse(_: object) -> None:
        raise NotReady("not now")

    async with cluster(shards=1) as running, operator(running) as client:
        await client.create_table("t", [1.0])
        async with late_shard(running) as late:
            late.requests.handlers[ReplicateSlices] = refuse
            await until(lambda: "late" in running.peers[0].coordinator.members.current)
            with pytest.raises(NotReady, match="no progress .* 1 slice"):
                await client.drain(running.host.coordinator.members.current["shard-0"], 0.5)


async def test_a_joining_shard_compiles_its_kernels_before_it_serves() -> None:
    async with cluster(shards=1) as running, operator(running) as client:
        await client.create_table("t", np.zeros(2048), min_slice_bytes=4096)
        async with late_shard(running) as late:
            await until(lambda: "t" in late.store.tables)
            assert late._applier is not None
            assert [*late._applier._optimizers] == [*late.store.tables["t"].optimizers]


async def test_bsp_weights_are_served_only_once_committed_while_slices_move() -> None:
    def refuse(_: object) -> None:
        raise NotReady("not now")

    async with cluster(shards=2, replicas=2) as running, operator(running) as client:
        await client.create_table("t", np.zeros(6144), microbatches=1, min_slice_bytes=4096)
        tables = [peer.store.tables["t"] for peer in running.peers]
        assert all(table.serves_uncommitted for table in tables)
        async with late_shard(running) as late:
            late.requests.handlers[ReplicateSlices] = refuse
            await until(lambda: not any(table.serves_uncommitted for table in tables))
        await until(lambda: all(table.serves_uncommitted for table in tables))

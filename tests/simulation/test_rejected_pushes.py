"""A push that is rejected for its content changes nothing, on a table that spans several shards."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.errors import NonFinite, UserError
from paramserver.shard.messages import Initialize, Push, PushSums
from paramserver.shard.vectors.messages import MAX_SUMMANDS, CombineVectors
from tests.simulation.test_steps import SIZE, TIMEOUT, Rig, simulate

ONES = np.ones(SIZE, np.float32)
BAD_VALUES = [
    np.append(ONES[1:], np.float32(np.inf)),
    np.append(np.float32(np.nan), ONES[1:]),
    np.append(ONES[1:], np.float64(1e300)),
    ONES[1:],
]
BAD_FACTORS: list[Any] = [np.nan, np.inf, 1e300, "one"]


def client_of(rig: Rig) -> Client:
    peer = rig.peer
    return Client("local", peer.pool, RemoteMap(peer.pool, [rig.leader]), peer.me, TIMEOUT)


async def create(rig: Rig, microbatches: int | None) -> TableClient:
    client = client_of(rig)
    table = await client.create_table(
        "u",
        0 * ONES,
        optimizer=Optimizer(name="sgd", learning_rate=1.0),
        microbatches=microbatches,
        min_slice_bytes=MIN_SLICE_BYTES,
    )
    assert len({chain[0] for chain in (await client.cluster_map()).tables["u"].chains}) > 1
    return table


@contextlib.contextmanager
def rejected_before_sending(rig: Rig) -> Iterator[None]:
    requests: list[object] = []
    rig.fabric.request_hooks.append(requests.append)
    with pytest.raises((NonFinite, UserError)):
        yield
    assert not [
        one for one in requests if isinstance(one, Push | PushSums | CombineVectors | Initialize)
    ]


def test_push() -> None:
    async def test(rig: Rig) -> None:
        table = await create(rig, None)
        for bad in BAD_VALUES:
            with rejected_before_sending(rig):
                await table.push(bad)
            with rejected_before_sending(rig):
                await table.initialize(bad)
        for factor in BAD_FACTORS:
            for option in ("scale", "learning_rate"):
                with rejected_before_sending(rig):
                    await table.push(ONES, **{option: factor})
        assert "0 pushes" in repr(table)
        await table.push(ONES)
        assert (await table.pull() == -1).all()

    simulate(test)


def test_microbatch() -> None:
    async def test(rig: Rig) -> None:
        table = await create(rig, 1)
        for bad in BAD_VALUES:
            with rejected_before_sending(rig):
                await table.push_microbatch(1000 * bad, step=0, microbatch=0)
        for step, microbatch, examples in [(-1, 0, 1), (0, 1, 1), (0, -1, 1), (0, 0, 1 << 60)]:
            with rejected_before_sending(rig):
                await table.push_microbatch(
                    ONES, step=step, microbatch=microbatch, examples=examples
                )
        await table.push_microbatch(ONES, step=0, microbatch=0)
        assert (await table.pull() == -1).all()

    simulate(test)


@pytest.mark.parametrize("microbatches", [None, 1])
def test_rows(microbatches: int | None) -> None:
    async def test(rig: Rig) -> None:
        optimizer = SparseOptimizer(name="sgd", learning_rate=1.0)
        table = await client_of(rig).create_sparse_table(
            "rows", dim=1, optimizer=optimizer, init_scale=0, microbatches=microbatches
        )

        async def push(ids: Any, values: Any) -> None:
            if microbatches is None:
                await table.push(ids, values[:, None])
            else:
                await table.push_microbatch(ids, values[:, None], step=0, microbatch=0)

        ids = np.arange(SIZE)
        overflowing_sum = ids // 2, 3e38 * ONES
        for arguments in [*((ids, bad) for bad in BAD_VALUES), (ids / 2, ONES), overflowing_sum]:
            with rejected_before_sending(rig):
                await push(*arguments)
        await push(ids, ONES)
        assert (await table.pull(ids) == -1).all()

    simulate(test)


def test_vectors() -> None:
    async def test(rig: Rig) -> None:
        table = await create(rig, None)
        async with table.vectors() as vectors:
            for name, bad in [*(("g", bad) for bad in BAD_VALUES), ("weights", ONES)]:
                with rejected_before_sending(rig):
                    await vectors.put(name, bad)
            await vectors.put("g", ONES)
            with rejected_before_sending(rig):
                await vectors.compute({"h": {"g": 1.0}, "weights": {"g": np.nan}})
            with rejected_before_sending(rig):
                await vectors.compute({f"v{i}": {"g": 1.0} for i in range(MAX_SUMMANDS + 1)})
            await vectors.compute({"h": {"g": 1.0}, "weights": {"h": -1.0}})
        assert (await table.pull() == -1).all()

    simulate(test)

"""Pushes of some tensors on replicated shards: failover, the backups' traffic, and malformed ranges."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from random import Random
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer
from paramserver.client.connect import Client, open_client
from paramserver.errors import BadMessage, Rejected
from paramserver.shard.messages import MAX_RANGES, Pull, Push, PushedSlice, PushSums, Subtree
from paramserver.shard.replication.replicated_table import ReplicatedTable
from tests.harness.cluster import SECRET, Cluster, cluster
from tests.harness.partial_updates import ONES, PerTensorOptimizer, differences, some_gradients

ADAMW = Optimizer(name="adamw", learning_rate=0.1, weight_decay=0.1)


@contextlib.asynccontextmanager
async def two_replicas(device: str = "numpy") -> AsyncIterator[tuple[Cluster, Client]]:
    async with cluster(shards=2, replicas=2, device=device, timeout=20) as running:
        addresses = [running.host.address]
        async with open_client(
            Client, addresses, cluster="local", secret=SECRET, timeout=60
        ) as client:
            yield running, client


def replicas_on(peer: Any) -> dict[int, object]:
    """Return all that a shard has of each slice of the table."""
    states = {index: local.state for index, local in peer._replicator._tables["t"].slices.items()}
    return {
        index: (state.n, state.skips, [a.tobytes() for a in (state.weights.array, *state.state)])
        for index, state in states.items()
    }


async def test_step_counts_survive_a_failover(seed: int) -> None:
    random = Random(seed)
    # These are large enough for the kernel, and start at odd addresses.
    initial = {
        name: np.ones(size, np.float32)
        for name, size in zip("abc", (3, 150_001, 150_001), strict=True)
    }
    oracle = PerTensorOptimizer(initial, ADAMW)
    async with two_replicas("auto") as (running, client):
        table = await client.create_table("t", initial, optimizer=ADAMW)
        for update in range(16):
            if update == 8:
                first, second = running.peers
                assert replicas_on(first) == replicas_on(second)
                await running.lives[second].aclose()
            gradient = some_gradients(random, initial)
            oracle.step(gradient)
            for name, array in (await table.push_pull(gradient)).items():
                np.testing.assert_allclose(array, oracle.weights[name], atol=1e-5)


@pytest.mark.parametrize("microbatches", [None, 1])
async def test_backups_get_only_the_changed_slices(
    microbatches: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = ReplicatedTable.receive
    sent: set[int] = set()

    def record(table: ReplicatedTable, batch: Any, arrays: Any, *rest: Any, **more: Any) -> Any:
        sent.update([batch.slice] if arrays else ())
        return receive(table, batch, arrays, *rest, **more)

    async with two_replicas() as (running, client):
        table = await client.create_table(
            "t", ONES, optimizer=ADAMW, microbatches=microbatches, min_slice_bytes=4096
        )
        for step, gradient in enumerate([ONES, {"a": ONES["a"]}, {"f": ONES["f"]}]):
            if step == 1:
                monkeypatch.setattr(ReplicatedTable, "receive", record)
            if microbatches is None:
                await table.push(gradient)
            else:
                await table.push_microbatch(gradient, step=step, microbatch=0)
        assert sent == {0, 3}
        assert replicas_on(running.peers[0]) == replicas_on(running.peers[1])


@pytest.mark.parametrize("microbatches", [None, 1])
async def test_malformed_ranges_change_nothing(microbatches: int | None) -> None:
    size = 4 * MAX_RANGES
    async with two_replicas() as (_, client):
        initial = {"w": np.ones(size, np.float32)}
        table = await client.create_table("t", initial, optimizer=ADAMW, microbatches=microbatches)
        (group,) = table.router.groups()
        pull = Pull("t", group.refs, None)
        push: Any = Push("t", "w", 1, 0, 0, 1.0, [PushedSlice(*group.refs[0], 0)])
        if microbatches is not None:
            push = PushSums("t", "w", 1, 0, 1, [Subtree(0, 1, 1)], group.refs, wait=1.0)

        async def send(message: Any, elements: int) -> None:
            body = [np.ones(elements, np.float32).data.cast("B")]
            await table.router.send_to_all(lambda call: call.request(message, body))

        for ranges in [(2, 2)], [(3, 1), (4, 8)], [(4, 5), (0, 1)], [(size - 1, size + 1)]:
            for message in push, pull:
                with pytest.raises(BadMessage, match="ranges"):
                    await send(replace(message, ranges=tuple(ranges)), 2 * (message is push))
        with pytest.raises(BadMessage, match="ranges"):
            await send(replace(push, ranges=((0, 3),)), 2)
        if microbatches is None:
            with pytest.raises(BadMessage, match="ranges"):
                await send(replace(push, return_weights=True, returned=((0, size + 1),)), size)
        scattered = tuple((at, at + 1) for at in range(0, size, 4))
        with pytest.raises(Rejected, match=f"at most {MAX_RANGES:,} ranges"):
            await send(replace(push, ranges=scattered), MAX_RANGES)
        assert not differences(await table.pull(), initial)

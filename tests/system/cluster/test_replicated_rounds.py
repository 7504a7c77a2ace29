"""DiLoCo rounds are replicated as their pushes, over real connections."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.peer.peer import Peer
from paramserver.shard.compression.slices import EncodedGradient, SliceCodec
from paramserver.shard.messages import RoundRules
from paramserver.shard.replication.replay import UpdateReplay
from paramserver.training.worker.table import WorkerTable
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import SECRET, cluster, until

SIZE = 300_000
STATE = 100
REPLICAS = 3
NESTEROV = Optimizer(name="nesterov", learning_rate=0.7, momentum=0.9)


def counted(peers: list[Peer], counter: str) -> int:
    documents: list[Any] = [peer._status.document() for peer in peers]
    return sum(document["peer"]["replication"][counter] for document in documents)


@pytest.mark.parametrize("compression", [Compression(codec="int4"), None])
async def test_chain_of_three_gets_the_pushes_and_survives_two_failovers(
    compression: Compression | None, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = TableSpec(size=SIZE, state=STATE, optimizer=NESTEROV, compression=compression)
    weights = np.zeros(SIZE)
    velocity = np.zeros(SIZE - STATE)
    async with (
        cluster(replicas=REPLICAS, timeout=30.0) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=60.0
        ) as client,
        AsyncExitStack() as stack,
    ):
        lives: dict[Peer, AsyncExitStack] = {}
        for at in range(REPLICAS):
            shard = Peer(
                running.host.config,
                new_identity(f"shard-{at}"),
                SECRET,
                shard=True,
                join=running.host.address,
                open_optimizer_device=partial(open_optimizer_device, "numpy"),
            )
            lives[shard] = await stack.enter_async_context(AsyncExitStack())
            await lives[shard].enter_async_context(shard.running())
        shards = [*lives]
        await until(lambda: all(len(s.coordinator.members.current) > REPLICAS for s in shards))
        first = await client._create_or_roll_back("t", spec, weights.astype("f4"), exist_ok=False)
        tables = [WorkerTable(one.router, one.me) for one in (first, await client.open_table("t"))]
        for table in tables:
            table.use_compression()

        async def merge() -> int:
            """Apply a round of two pushes, also to the reference; return the bytes replicated."""
            before = counted(shards, "sent_bytes")
            pushes = []
            mean = np.zeros(SIZE)
            for table, examples in zip(tables, (3, 1), strict=True):
                await table.pull()
                values = sent = table.encode(rng.standard_normal(SIZE, np.float32))
                if isinstance(sent, EncodedGradient):
                    every = range(spec.slices)
                    values = SliceCodec(spec).decode(every, np.frombuffer(sent.of(every), np.uint8))
                mean += np.asarray(values) * examples / 4
                rules = partial(RoundRules, examples, 2, 2, 600.0, 600.0)
                pushes.append(table.push_checked(sent, rules=rules))
            await asyncio.gather(*pushes)
            velocity[:] = 0.9 * velocity + mean[:-STATE]
            weights[:-STATE] -= 0.7 * (mean[:-STATE] + 0.9 * velocity)
            weights[-STATE:] = mean[-STATE:]
            return counted(shards, "sent_bytes") - before

        links = REPLICAS - 1
        full = 2 * 4 * SIZE
        update = 2 * sum(SliceCodec(spec).sizes) if compression else 4 * SIZE
        assert [await merge(), await merge()] == [links * update] * 2
        assert counted(shards, "replayed_updates") == 2 * links * spec.slices
        assert counted(shards, "mismatched_updates") == 0

        with monkeypatch.context() as patch:
            run = UpdateReplay.run
            patch.setattr(
                UpdateReplay, "run", lambda own, *on: run(replace(own, old=own.old[::-1]), *on)
            )
            assert await merge() == update + links * full
        assert counted(shards, "mismatched_updates") == spec.slices
        assert await merge() == links * update

        for shard in shards[:-1]:
            before = await first.pull()
            await lives[shard].aclose()
            assert (await first.pull()).tobytes() == before.tobytes()
            await merge()
        np.testing.assert_allclose(await first.pull(), weights, atol=1e-4)

"""Compressed deltas are replicated as they are, over real connections."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from paramserver.client.connect import Client, open_client
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.peer.peer import Peer
from paramserver.shard.compression.slices import EncodedGradient, SliceCodec
from paramserver.shard.replication.replay import UpdateReplay
from paramserver.worker.table import WorkerTable
from tests.harness.cluster import SECRET, cluster, until

SIZE = 300_000
STATE = 100
REPLICAS = 3


def counted(peers: list[Peer], counter: str) -> int:
    documents: list[Any] = [peer._status.document() for peer in peers]
    return sum(document["peer"]["replication"][counter] for document in documents)


@pytest.mark.parametrize("compression", [Compression(codec="int4"), None])
async def test_chain_of_three_gets_the_deltas_and_survives_two_failovers(
    compression: Compression | None, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    optimizer = Optimizer(learning_rate=1.0)
    spec = TableSpec(size=SIZE, state=STATE, optimizer=optimizer, compression=compression)
    weights = np.zeros(SIZE)
    async with (
        cluster(shards=REPLICAS, hosts=REPLICAS, replicas=REPLICAS, timeout=30.0) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=60.0
        ) as client,
    ):
        shards = running.peers
        await until(lambda: all(len(s.coordinator.members.current) > REPLICAS for s in shards))
        first = await client._create_or_roll_back(
            "t", spec, weights.astype("f4"), exist_ok=False, any_rate=False
        )
        tables = [WorkerTable(one.router, one.me) for one in (first, await client.open_table("t"))]
        for table in tables:
            table.use_compression()

        async def push_two() -> int:
            """Add a delta of each worker, also to the reference; return the bytes replicated."""
            before = counted(shards, "sent_bytes")
            for table in tables:
                await table.pull()
                values = sent = table.encode(rng.standard_normal(SIZE, np.float32))
                if isinstance(sent, EncodedGradient):
                    every = range(spec.slices)
                    values = SliceCodec(spec).decode(every, np.frombuffer(sent.of(every), np.uint8))
                delta = np.asarray(values)
                fraction = 0.5 if weights.any() else 1.0  # the first state replaces the initial one
                weights[-STATE:] += fraction * (delta[-STATE:] - weights[-STATE:])
                weights[:-STATE] += delta[:-STATE] / 2
                await table.push_checked(sent, is_delta=True, workers=2)
            return counted(shards, "sent_bytes") - before

        links = REPLICAS - 1
        full = 4 * SIZE
        delta = sum(SliceCodec(spec).sizes) if compression else full
        assert [await push_two(), await push_two()] == [2 * links * delta] * 2
        assert counted(shards, "replayed_updates") == (
            4 * links * spec.slices if compression else 0
        )
        assert counted(shards, "mismatched_updates") == 0

        if compression:
            with monkeypatch.context() as patch:
                run = UpdateReplay.run
                patch.setattr(
                    UpdateReplay, "run", lambda own, *on: run(replace(own, old=[-own.old[0]]), *on)
                )
                assert await push_two() > 2 * links * full
            assert counted(shards, "mismatched_updates")

        for shard in shards[:-1]:
            before = await first.pull()
            await running.lives[shard].aclose()
            assert (await first.pull()).tobytes() == before.tobytes()
            await push_two()
        np.testing.assert_allclose(await first.pull(), weights, atol=1e-4)

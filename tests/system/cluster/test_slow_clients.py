"""A shard's memory stays bounded while clients stall, and the other clients go on."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver import connect
from paramserver.config import write_credential
from paramserver.rpc import Identity, Request, Response
from paramserver.rpc.tcp import server as servers
from tests.harness.cluster import SECRET, cluster, until
from tests.harness.keyrings import new_credential, write_secrets
from tests.harness.wire import ME, SECONDS, Query, Reply, connected, frame, reply_with_size, serving

MIB = 1 << 20
IDS = np.arange(2500)
VALUES = np.ones((len(IDS), 768), np.float32)


@pytest.mark.parametrize("kind", ["rows", "steps", "versions"])
async def test_stalled_readers_stay_within_the_budget(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each reader stalls on another version. The pulls of a step wait for it, and wake at once."""
    monkeypatch.setattr(servers, "READERS_BUDGET", 16 * MIB)
    monkeypatch.setattr(servers, "MAX_LARGE_BUFFERS", 0)
    monkeypatch.setattr(servers, "READ_CHECK_INTERVAL", 0.2)
    write_secrets(tmp_path / "secret", [SECRET])
    write_credential(tmp_path / "reader", new_credential("reader", [SECRET], "local"))
    async with cluster(shards=1, timeout=SECONDS) as running, contextlib.AsyncExitStack() as stack:
        (shard,) = running.peers
        budget = shard._listener._readers.send_budget
        admin = await stack.enter_async_context(
            connect(shard.address, secret_file=tmp_path / "secret")
        )
        if kind == "rows":
            table = await admin.create_sparse_table("t", dim=768)
        else:
            options = {"microbatches": 1} if kind == "steps" else {"versioned": True}
            table = await admin.create_table("t", VALUES, **options)

        async def write(step: int) -> None:
            if kind == "rows":
                await table.set(IDS, VALUES)
            elif kind == "steps":
                await table.push_microbatch(0 * VALUES, step=step, microbatch=0)
            else:
                await table.publish(VALUES)

        async def read(step: int, reader: Any) -> Any:
            if kind == "rows":
                return await reader.pull(IDS)
            if kind == "steps":
                return await reader.pull(step=step + 1)
            return (await reader.pull_version()).weights

        async def open_reader() -> tuple[Any, Any]:
            client = await stack.enter_async_context(
                connect(shard.address, credential_file=tmp_path / "reader", timeout=SECONDS)
            )
            reader = await (client.open_sparse_table if kind == "rows" else client.open_table)("t")
            return reader, await client._pool.connection(shard.address, SECONDS, bulk=True)

        pulls = []
        for step in range(6):
            reader, connection = await open_reader()
            connection._receiver._choose = lambda _: None  # it stops reading at the first body
            pulls += [asyncio.create_task(read(step, reader)) for _ in range(4)]
            await write(step)
            assert budget.held < budget.total + VALUES.nbytes + MIB
        await until(lambda: bool(budget._refusals))
        healthy, _ = await open_reader()
        assert np.array_equal(await read(step, healthy), VALUES)
        for pull in pulls:
            pull.cancel()
        await asyncio.gather(*pulls, return_exceptions=True)
    await until(lambda: budget.held == 0)


async def test_peers_are_served_while_the_clients_budget_is_full() -> None:
    def serve(request: Request[Query]) -> Response:
        request.require_room(MIB)
        return reply_with_size(request)

    worker = Identity(ME.cluster, "worker", 1)
    async with serving(serve) as server, connected(server.address, identity=worker) as peer:
        server._clients.send_budget.held = servers.CLIENTS_SEND_BUDGET
        assert await peer.request(Query("x"), timeout=SECONDS) == Reply("x")


async def test_half_sent_uploads_do_not_block_other_readers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(servers, "READERS_BUDGET", MIB)
    credential = new_credential("reader", [SECRET], ME.cluster)
    async with (
        serving(reply_with_size, secret=SECRET, idle_timeout=10 * SECONDS) as server,
        connected(server.address, secret=credential, idle_timeout=10 * SECONDS) as stalled,
        connected(server.address, secret=credential) as healthy,
    ):
        stalled._tls.writelines([frame(Query("x"), 1, announce=MIB)])
        await until(lambda: server._readers.receive_budget.held == MIB)
        await healthy.request(Query("small"), [bytes(20_000)], timeout=SECONDS)
        assert len(server.connections) == 2
        await healthy.request(Query("large"), [bytes(MIB)], timeout=SECONDS)
        assert len(server.connections) == 1

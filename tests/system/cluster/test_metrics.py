"""What a real shard exports about its data path."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import numpy as np
from prometheus_client.parser import text_string_to_metric_families

import paramserver
from paramserver.peer.peer import Peer
from tests.harness.cluster import SECRET, cluster, until


async def scrape(peer: Peer) -> dict[str, float]:
    """Return a peer's samples by their name, followed by the values of their labels."""
    async with aiohttp.request("GET", f"http://{peer.status_address}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    return {
        " ".join([one.name.removeprefix("paramserver_"), *one.labels.values()]): one.value
        for family in families
        for one in family.samples
    }


async def test_a_shard_exports_its_requests_and_its_drain(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    async with cluster(shards=2) as running:
        async with paramserver.connect(running.host.address, secret_file=secret) as client:
            table = await client.create_table("w", np.zeros(1000))
            (shard,) = (peer for peer in running.peers if peer.store.tables)
            before = await scrape(shard)
            for _ in range(5):
                await table.push(await table.pull())
            await table.push_pull(np.ones(1000))
            after = await scrape(shard)
        assert after["pulls_total"] - before["pulls_total"] == 6
        assert after["request_seconds_count Push"] == 6
        assert 0 < after["request_seconds_sum Push"] < 30
        assert after["received_bytes_total"] - before["received_bytes_total"] >= 6 * 4000
        assert (after["draining"], after["drained"]) == (0, 0)
        await shard.drain()
        await until(lambda: shard.me not in {one.id for one in shard.view.map.replicas_of("w")})
        drained = await scrape(shard)
        assert (drained["draining"], drained["drained"]) == (1, 1)

"""A client finds its cluster through a real ZooKeeper."""

from __future__ import annotations

import signal
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.errors import NotReady
from tests.harness.process import Running
from tests.harness.standalone import peer, peers, status

pytestmark = pytest.mark.usefixtures("no_orphans")


def replicas_seen_by(shard: Running) -> int:
    return int(status(shard, "/status")[1]["map"]["tables"].get("w", {}).get("replicas", 0))


def test_exact_sums_survive_the_replacement_of_every_shard(tmp_path: Path, zookeeper: str) -> None:
    address = f"{zookeeper}/{tmp_path.name}"
    config = tmp_path / "cluster.toml"
    config.write_text(f'cluster.zookeeper.address = "{address}"')
    one = np.ones(4)
    with (
        peers(tmp_path, address, "shard-1") as first,
        paramserver.connect_sync(zookeeper=address, timeout=30) as client,
    ):
        with pytest.raises(NotReady, match="there is no cluster 'other'"):
            paramserver.connect_sync(zookeeper=address, cluster="other")
        table = client.create_table("w", np.zeros(4))
        table.push_delta(one)
        # The client is idle meanwhile, so it never sees a cluster map that lists the new shard.
        with peer(tmp_path, address, "shard-2") as second:
            second.wait_until(lambda: "listening on" in second.stderr)
            second.wait_until(lambda: replicas_seen_by(second) == 2)
            first["shard-1"].signal(signal.SIGKILL)
            table.push_delta(one)
            assert table.pull().tolist() == [2] * 4
            with paramserver.connect_sync(config=config) as other:
                assert other.open_table("w").pull().tolist() == [2] * 4

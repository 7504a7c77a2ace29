"""Pushes are applied exactly once when a connection silently drops one direction."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import paramserver
from paramserver.base.identity import new_identity
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.faults.proxy import Proxy

OWN = "127.0.0.2"
ADVERTISED = "127.0.0.3"
TIMEOUT = 4.0


@pytest.mark.parametrize("to_clients", [False, True], ids=["requests lost", "replies lost"])
async def test_push_is_applied_exactly_once_within_its_timeout(to_clients: bool) -> None:
    shard = Peer(
        PeerConfig(cluster=ClusterConfig(host=OWN, advertise=ADVERTISED, insecure=True)),
        new_identity("shard"),
        b"",
        shard=True,
        open_optimizer_device=partial(open_optimizer_device, "numpy"),
    )
    async with shard.running():
        port = int(shard.address.rpartition(":")[2])
        proxy = Proxy(f"{OWN}:{port}", port, host=ADVERTISED)
        await proxy.start()
        try:
            async with paramserver.connect(shard.address, timeout=TIMEOUT) as client:
                table = await client.create_table("weights", np.zeros(4, np.float32))
                proxy.lose(to_clients=to_clients)
                await table.push(np.full(4, -1, np.float32))
                assert np.allclose(await table.pull(), 0.1)
        finally:
            await proxy.close()

"""The failure detector over real sockets: refused connections and bulk transfers.

All other cases run on the simulated network, in `tests/simulation/test_failure_detector.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

import pytest

from paramserver.base.identity import new_identity
from paramserver.base.timing import FAILURE_TIMEOUT
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import Unsupported
from paramserver.peer.peer import Peer
from paramserver.shard.replication.messages import ReplicateSlices
from tests.harness.cluster import until
from tests.harness.faults.proxy import Proxy
from tests.harness.wire import in_virtual_time

SECRET = b"a secret of 32 bytes for the tests"
OWN = "127.0.0.2"
ADVERTISED = "127.0.0.3"
SESSION = 30.0


def config(**cluster: Any) -> PeerConfig:
    return PeerConfig(
        cluster=ClusterConfig(session_timeout=SESSION, timeout=SESSION, insecure=True, **cluster)
    )


@contextlib.asynccontextmanager
async def monitored(caplog: pytest.LogCaptureFixture) -> AsyncIterator[tuple[Peer, Peer, Proxy]]:
    """Yield a leader, another peer that it monitors, and the proxy in front of the other."""
    caplog.set_level(logging.DEBUG)
    clock = asyncio.get_running_loop().time
    async with Peer(config(), new_identity("leader"), SECRET, clock=clock).running() as leader:
        behind_proxy = config(host=OWN, advertise=ADVERTISED)
        other = Peer(behind_proxy, new_identity("other"), SECRET, join=leader.address, clock=clock)
        async with other.running():
            port = other.address.rpartition(":")[2]
            proxy = Proxy(f"{OWN}:{port}", int(port), host=ADVERTISED)
            await proxy.start()
            try:
                await until(lambda: "monitoring other" in caplog.text)
                yield leader, other, proxy
            finally:
                await proxy.close()


@in_virtual_time
async def test_bulk_transfer_does_not_delay_probes(caplog: pytest.LogCaptureFixture) -> None:
    async with monitored(caplog) as (leader, other, proxy):
        proxy.rate = 4e6
        body = bytes(int(1.5 * FAILURE_TIMEOUT * proxy.rate))
        message = ReplicateSlices("t", [])
        with pytest.raises(Unsupported):
            await leader.pool.request(other.address, message, [body], timeout=SESSION)
        assert "is unreachable" not in caplog.text


@in_virtual_time
async def test_dead_peer_is_removed_within_a_second(caplog: pytest.LogCaptureFixture) -> None:
    async with monitored(caplog) as (leader, other, proxy):
        # Its session stays open, like that of a process that crashed.
        await other._listener.close(0.1)
        await proxy.close()
        other.coordinator.members.own_info = None
        await until(lambda: "other" not in leader.coordinator.members.current, 1.0)
        await until(lambda: leader.coordinator.removals.removed == {tuple(other.me)})

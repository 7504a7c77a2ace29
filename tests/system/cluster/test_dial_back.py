"""A peer connects back to a client that asks for it, and reveals nothing about other ports."""

from __future__ import annotations

import asyncio
import socket

import pytest

from paramserver.errors import NotReady
from paramserver.monitor.doctor import dial_back
from paramserver.monitor.doctor.cluster import check_cluster
from paramserver.monitor.doctor.messages import DialBack, DialBackReply
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from tests.harness.cluster import SECRET, cluster

DELAY = 0.2


async def test_doctor_finds_a_healthy_cluster_healthy_and_a_wrong_secret_wrong() -> None:
    async with cluster(shards=2) as running:
        config = running.host.config.cluster
        address = running.host.address
        lines = list[str]()
        assert await check_cluster(config, address, SECRET, lines.append) == 0, lines
        rows = [line.split() for line in lines if line.startswith("  shard-")]
        assert rows == [[peer.me.name, peer.address, "ok", "ok"] for peer in running.peers]
        assert await check_cluster(config, address, b"another cluster's secret", lines.append) == 3
        assert "secret" in " ".join(lines[-4:])


async def test_open_closed_and_foreign_ports_look_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial_back, "DIAL_BACK_TIMEOUT", DELAY)
    pool = ConnectionPool(TcpNetwork(Identity("local", "scanner", 1, "client"), SECRET))
    now = asyncio.get_running_loop().time
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        socket.create_server(("127.0.0.2", 0)) as elsewhere,
        socket.socket() as closed,
    ):
        closed.bind(("127.0.0.1", 0))
        async with cluster(shards=1) as running:
            ports = [one.getsockname()[1] for one in (silent, closed, elsewhere)]
            ports.append(int(running.peers[0].address.rpartition(":")[2]))

            async def ask(port: int) -> DialBackReply:
                request = DialBack(port, "127.0.0.2")
                return await pool.request(running.host.address, request, timeout=30.0)

            try:
                for port in ports:
                    started = now()
                    assert await ask(port) == DialBackReply(f"127.0.0.1:{port}", False, "other")
                    assert now() - started >= 0.9 * DELAY, "a quick reply would reveal the port"
                monkeypatch.setattr(dial_back, "DIAL_BACK_TIMEOUT", 60.0)
                both = [asyncio.create_task(ask(ports[1])) for _ in range(2)]
                done, (waiting,) = await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                waiting.cancel()
                with pytest.raises(NotReady, match="testing another connection"):
                    done.pop().result()
            finally:
                await pool.close()
        elsewhere.setblocking(False)
        with pytest.raises(BlockingIOError):
            elsewhere.accept()  # the named host was never dialed

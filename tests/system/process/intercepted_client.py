"""A client of a shard on another machine, behind a man in the middle; see `test_encryption`.

The shard advertises this machine's address, so all its traffic passes through the proxy.
"""

import asyncio
import contextlib
import json
import sys
import urllib.error
import urllib.request
from typing import Any

import numpy as np
import psutil
import pytest

import paramserver
from paramserver.config.spec.table import Optimizer
from paramserver.errors import AuthenticationFailed
from paramserver.rpc.wire.handshake import ClientHandshake, Identity
from paramserver.rpc.wire.messages import Failure
from tests.harness.faults.interceptor import ATTACKS, Interceptor
from tests.harness.machines import FAR_ADDRESS, NEAR_ADDRESS
from tests.harness.wire import SECRET, frame, raw_client

PORT = 7000
STATUS_PORT = 8080
SHARD = f"{FAR_ADDRESS}:{PORT}"
SIZE = 50_000
SGD = Optimizer(name="sgd", learning_rate=((0, 1.0),))


async def attack(valid: dict[str, Any], invalid: list[dict[str, Any]]) -> None:
    """Check that no attack changes a table whose every push subtracts one."""
    proxy = Interceptor(SHARD, PORT, host=NEAR_ADDRESS)
    address = await proxy.start()
    ones = np.ones(SIZE, np.float32)
    async with paramserver.connect(address, timeout=30, **valid) as client:
        table = await client.create_table("private-name", ones * 1000, optimizer=SGD)
        for pushes, name in enumerate(ATTACKS, 1):
            proxy.attack = name, True
            await table.push(ones)
            assert proxy.attack is None
            proxy.attack = name, False
            assert (await table.pull() == 1000 - pushes).all(), name
            assert proxy.attack is None
        assert len(proxy.streams) > 2 * len(ATTACKS), "each attack closed a connection"
        assert sum(len(up) for up, _ in proxy.streams) > len(ATTACKS) * ones.nbytes
        for text in (b"private-name", b"private-peer", ones[:4].tobytes(), SECRET):
            assert not proxy.saw(text)
        assert not proxy.saw((ones[:4] * 999).tobytes())

        for recorded, _ in proxy.streams:  # whole connections, replayed
            async with raw_client(SHARD, handshake_first=False, tls=False) as raw:
                raw.send(bytes(recorded))
                assert len(await raw.rest()) < 4096
        async with raw_client(SHARD, handshake_first=False, tls=False) as raw:  # a downgrade
            raw.send(frame(ClientHandshake(Identity("local", "a", 1), SECRET, 5.0).hello))
            assert isinstance((await raw.read())[1], Failure)
        for credentials in invalid:
            with pytest.raises(AuthenticationFailed):
                async with paramserver.connect(SHARD, timeout=30, **credentials):
                    pass
        assert (await table.pull() == 1000 - len(ATTACKS)).all()
    await proxy.close()


async def stall(valid: dict[str, Any], pid: int) -> None:
    """Check that unread replies of 512 MB cost the shard a fraction of that."""
    proxy = Interceptor(SHARD, PORT, host=NEAR_ADDRESS)
    shard = psutil.Process(pid)
    weights = np.ones(2_000_000, np.float32)
    async with paramserver.connect(await proxy.start(), timeout=60, **valid) as client:
        table = await client.create_table("large", weights, optimizer=SGD)
        await table.pull()
        before = shard.memory_info().rss
        proxy.stalls = True
        pulls = [asyncio.create_task(table.pull()) for _ in range(64)]
        await proxy.stalled.wait()
        for _ in range(20):  # round trips, during which the shard would encrypt the replies
            await asyncio.to_thread(status, "/livez")
        assert shard.memory_info().rss - before < 128 << 20
        for pull in pulls:
            pull.cancel()
        await asyncio.gather(*pulls, return_exceptions=True)
    await proxy.close()


def status(path: str, **headers: str) -> int:
    """Return the HTTP status of a request to the shard's status server."""
    request = urllib.request.Request(f"http://{FAR_ADDRESS}:{STATUS_PORT}{path}", headers=headers)
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
    except urllib.error.HTTPError as error:
        response = error
    with contextlib.closing(response):
        return int(response.status)


if __name__ == "__main__":
    job = json.loads(sys.argv[1])
    asyncio.run(attack(job["valid"], job["invalid"]))
    asyncio.run(stall(job["valid"], job["pid"]))
    assert [status(path) for path in ("/livez", "/readyz", "/metrics")] == [200, 200, 401]
    assert status("/metrics", Authorization=f"Bearer {job['token']}") == 200
